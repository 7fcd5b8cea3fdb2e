{{ include "pinfold.ownNodePolicy" (dict "account" "pinfold" "namespace" .Release.Namespace "tokens" (include "pinfold.features" . | fromJson).tokens) }}
