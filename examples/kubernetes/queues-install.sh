#!/usr/bin/env bash
# Installs or updates the queue accountant in kubectl's current cluster. Needs kubectl and openssl.
# An existing Secret pinfold-queues-tls is kept; it must have tls.crt, tls.key and ca.crt.
#
#   WEBHOOK_CALLERS   CIDRs from which the API server calls webhooks; by default its own addresses
set -euo pipefail
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
in_namespace() { kubectl --namespace kube-system "$@"; }

existing=$(in_namespace get secret pinfold-queues-tls --ignore-not-found -o name)
if [ -z "$existing" ]; then
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 -subj /CN=pinfold-queues \
        -addext subjectAltName=DNS:pinfold-queues.kube-system.svc -keyout "$work/tls.key" -out "$work/tls.crt"
    in_namespace create secret generic pinfold-queues-tls --type kubernetes.io/tls \
        --from-file "$work/tls.crt" --from-file "$work/tls.key" --from-file "ca.crt=$work/tls.crt"
fi
ca=$(in_namespace get secret pinfold-queues-tls -o 'jsonpath={.data.ca\.crt}')
[ -n "$ca" ] || { echo "Secret kube-system/pinfold-queues-tls has no ca.crt: add the CA of its certificate" >&2; exit 1; }
openssl base64 -d -A <<<"$ca" >"$work/ca.crt"
in_namespace create configmap pinfold-queues-ca --from-file "$work/ca.crt" --dry-run=client -o yaml | kubectl apply -f -

callers=${WEBHOOK_CALLERS:-$(kubectl get endpointslices --namespace default --selector kubernetes.io/service-name=kubernetes \
    -o 'jsonpath={.items[*].endpoints[*].addresses[*]}')}
[ -n "$callers" ] || { echo "the API server's addresses are unknown: set WEBHOOK_CALLERS" >&2; exit 1; }
{
    grep -v ipBlock queues-network-policy.yaml
    for caller in $callers; do
        case $caller in */*) ;; *:*) caller+=/128 ;; *) caller+=/32 ;; esac
        echo "        - ipBlock: {cidr: '$caller'}"
    done
} | kubectl apply -f -

kubectl apply -f queues.yaml
in_namespace rollout status deployment/pinfold-queues
awk -v ca="$ca" '{ print } /clientConfig:/ { print "      caBundle: " ca }' queues-webhook.yaml | kubectl apply -f -
