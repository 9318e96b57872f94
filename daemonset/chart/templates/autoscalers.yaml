# The leads decide how many pods a service has, so an autoscaler and the agent would undo each other's changes forever.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: weft-autoscalers }
spec:
  failurePolicy: Ignore
  paramKind: { apiVersion: apps/v1, kind: Deployment }
  matchConstraints:
    resourceRules:
      - { apiGroups: [autoscaling], apiVersions: ["*"], operations: [CREATE], resources: [horizontalpodautoscalers] }
      - { apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [deployments/scale] }
  validations:
    - expression: >-
        request.resource.resource != 'horizontalpodautoscalers' ||
        object.spec.scaleTargetRef.kind != 'Deployment' || object.spec.scaleTargetRef.name != params.metadata.name
      reason: Forbidden
      message: "spec.scaleTargetRef names a Deployment that Weft scales: set replicas in its MeshApplication or goal file instead"
    # An autoscaler that is older than the Deployment.
    - expression: >-
        request.resource.resource != 'deployments' || request.name != params.metadata.name ||
        !(request.userInfo.username in ['system:serviceaccount:kube-system:horizontal-pod-autoscaler', 'system:kube-controller-manager'])
      reason: Forbidden
      message: "Weft scales this Deployment: delete the autoscaler, and set replicas in the MeshApplication or goal file instead"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: weft-autoscalers }
spec:
  policyName: weft-autoscalers
  validationActions: [Deny]
  # Each of Weft's Deployments in the namespace of the request.
  paramRef:
    selector: { matchLabels: { app.kubernetes.io/managed-by: weft } }
    parameterNotFoundAction: Allow
