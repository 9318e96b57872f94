{{- /* RBAC cannot limit a patch to one label. */}}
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
  validations:
    - message: Weft may change only the label weft.dev/unattachable of a node
      expression: >-
        object.?spec == oldObject.?spec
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
