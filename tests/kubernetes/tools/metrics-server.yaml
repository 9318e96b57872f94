# For test clusters only: it has every right, and nothing verifies its certificate.
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.metrics.k8s.io}
spec:
  group: metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  insecureSkipTLSVerify: true
  service: {name: metrics-server, namespace: kube-system}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: metrics-server, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: metrics-server}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: metrics-server, namespace: kube-system}]
---
apiVersion: v1
kind: Service
metadata: {name: metrics-server, namespace: kube-system}
spec:
  selector: {app: metrics-server}
  ports: [{name: https, port: 443}]
---
apiVersion: v1
kind: Pod
metadata: {name: metrics-server, namespace: kube-system, labels: {app: metrics-server}}
spec:
  serviceAccountName: metrics-server
  containers:
    - name: metrics-server
      image: localhost/metrics-server:1
      command: [metrics-server, --cert-dir=/tmp, --kubelet-preferred-address-types=InternalIP, --metric-resolution=15s]
      resources: {requests: {cpu: 100m}}
      readinessProbe: {httpGet: {port: 443, path: /readyz, scheme: HTTPS}, periodSeconds: 2, timeoutSeconds: 5}
