{{- /* RBAC cannot limit a patch to one label and one taint. */}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: weft-node-label }
spec:
  matchConstraints:
    resourceRules: [{ apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes] }]
  matchConditions:
    - name: by-weft
      expression: "['weft-agent', 'weft-leave'].exists(it, request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:' + it)"
  variables:
    - { name: before, expression: "oldObject.metadata.?labels.orValue({})" }
    - { name: after, expression: "object.metadata.?labels.orValue({})" }
    - name: taints
      expression: >-
        [oldObject, object].map(node, node.?spec.?taints.orValue([]).filter(it,
        it.key != 'status-taint.cluster-autoscaler.kubernetes.io/weft-unattachable' || it.effect != 'PreferNoSchedule'))
  validations:
    - message: Weft may change only the label weft.dev/unattachable of a node, and its taint weft-unattachable
      expression: >-
        variables.taints[0] == variables.taints[1]
        && object.?spec.?unschedulable == oldObject.?spec.?unschedulable
        && object.?spec.?podCIDRs == oldObject.?spec.?podCIDRs
        && object.?spec.?providerID == oldObject.?spec.?providerID
        && object.?spec.?configSource == oldObject.?spec.?configSource
        && object.metadata.?annotations == oldObject.metadata.?annotations
        && object.metadata.?finalizers == oldObject.metadata.?finalizers
        && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
        && [variables.before, variables.after].all(labels, labels.all(key,
        key == 'weft.dev/unattachable' || variables.before[?key] == variables.after[?key]))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: weft-node-label }
spec: { policyName: weft-node-label, validationActions: [Deny] }
