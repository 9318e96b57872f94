# shellcheck shell=bash disable=SC2034,SC2154 # sourced by up.sh and machine.sh
# A stand-in for Multus' thin plugin: it delegates to a bridge, and then to the NetworkAttachmentDefinition that a pod names.
on_cluster() {
  k create --validate=false -f - >/dev/null <<K
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: network-attachment-definitions.k8s.cni.cncf.io}
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names: {kind: NetworkAttachmentDefinition, plural: network-attachment-definitions}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: kube-multus-ds, namespace: kube-system}
spec:
  selector: {matchLabels: {app: multus}}
  template: {metadata: {labels: {app: multus}}, spec: {nodeSelector: {runs: nowhere}, containers: [{name: none, image: none}]}}
K
}
on_node() {
  cp "$D/kubeconfig" /run/multus.kubeconfig
  cat >/opt/cni/bin/multus <<'K'
#!/bin/bash
set -e
kept=/run/multus-$CNI_CONTAINERID
argument() { sed -E "s/.*$1=([^;]*).*/\1/" <<<"$CNI_ARGS"; }
get() { kubectl --kubeconfig /run/multus.kubeconfig -n "$(argument K8S_POD_NAMESPACE)" get "$1" "$2" -o "jsonpath={$3}"; }
result=$(/opt/cni/bin/bridge)
if [ "$CNI_COMMAND" = ADD ]; then
  network=$(get pod "$(argument K8S_POD_NAME)" '.metadata.annotations.k8s\.v1\.cni\.cncf\.io/networks')
  [ -z "$network" ] || get network-attachment-definitions "$network" .spec.config >"$kept"
fi
[ ! -s "$kept" ] || CNI_IFNAME=net1 /opt/cni/bin/weft-cni <"$kept" >&2
echo "$result"
K
  chmod +x /opt/cni/bin/multus
  cat >/etc/cni/net.d/00-multus.conf <<K
{"cniVersion": "0.3.1", "name": "multus-cni-network", "type": "multus", "isDefaultGateway": true, "ipMasq": true, "hairpinMode": true,
 "ipam": {"type": "host-local", "subnet": "$pods.${m#n}.0/24"}}
K
}
