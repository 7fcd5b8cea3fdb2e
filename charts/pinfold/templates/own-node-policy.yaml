{{ include "pinfold.ownNodePolicy" (dict "account" "pinfold" "namespace" .Release.Namespace) }}
