# Made by cargo xtask kubernetes render.
apiVersion: v1
kind: Namespace
metadata:
  name: weft-system
  labels: { pod-security.kubernetes.io/enforce: privileged }
---
# Source: weft/templates/agent.yaml
# Services with `egress: none`. Their links use net1, to which no policy applies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: weft-egress-none, namespace: "default" }
spec:
  podSelector: { matchLabels: { weft.dev/egress: none } }
  policyTypes: [Egress]
---
# Source: weft/templates/agent.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: weft-agent, namespace: weft-system }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: weft-agent } }
---
# Source: weft/templates/leads.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: weft-lead, namespace: weft-system }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app.kubernetes.io/name: weft-lead } }
---
# Source: weft/templates/agent.yaml
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-agent, namespace: weft-system }
---
# Source: weft/templates/init.yaml
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-init, namespace: weft-system }
---
# Source: weft/templates/leave.yaml
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-leave, namespace: weft-system }
---
# Source: weft/templates/netmanager.yaml
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-netmanager, namespace: weft-system }
---
# Source: weft/templates/renew.yaml
apiVersion: v1
kind: ServiceAccount
metadata: { name: weft-renew, namespace: weft-system }
---
# Source: weft/templates/agent.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft-agent
  namespace: weft-system
  annotations: { weft.dev/fixed-values: "{\"cluster\":\"first\",\"join\":\"empty\",\"leads.count\":\"3\",\"leads.lease\":\"30s\",\"leads.prefix4\":\"10.16.0.0/12\"}" }
data:
  agent.yaml: |
    cluster: first
    facts: {"carbon_g_kwh":0,"cpu_power_mw":0,"cpu_price_ueur_h":0,"region":"","tier":"cloud"}
    driver:
      kubernetes:
        namespaces: ["default"]
        credentials_secret: weft-agent
        election: { listen: "0.0.0.0:7102" }
        enrolment: { listen: "0.0.0.0:7101", service_account: weft-system/weft-netmanager }
---
# Source: weft/templates/leads.yaml
# Outside of the pods' template, so that setting leads.advertise restarts no lead.
apiVersion: v1
kind: ConfigMap
metadata: { name: weft-lead, namespace: weft-system }
data:
  advertise: ""
  START: "--peer=weft-lead-0=weft-lead-0.weft-lead.weft-system.svc:7000,weft-lead-1=weft-lead-1.weft-lead.weft-system.svc:7000,weft-lead-2=weft-lead-2.weft-lead.weft-system.svc:7000"
---
# Source: weft/templates/crd.yaml
# Made by cargo xtask kubernetes render.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  name: meshapplications.weft.dev
spec:
  group: weft.dev
  names:
    kind: MeshApplication
    plural: meshapplications
    shortNames:
    - meshapp
    singular: meshapplication
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].reason
      name: Status
      type: string
    - jsonPath: .status.instances
      name: Instances
      type: string
    - jsonPath: .status.clusters
      name: Clusters
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        properties:
          spec:
            description: The desired state of the application.
            properties:
              budget:
                description: Limits for all its instances together.
                properties:
                  carbon:
                    description: Grams of CO2e per hour.
                    type: integer
                  watts:
                    description: Power, W.
                    type: integer
                type: object
              domain:
                description: "Its services' names also resolve below this domain and its beginnings, as in Kubernetes: `shop.svc.cluster.local`."
                x-kubernetes-int-or-string: true
              fleet:
                description: Every matching cluster runs a copy of it, and updates reach them in waves.
                properties:
                  clusterSelector:
                    description: The clusters; `{}` is all.
                    properties:
                      matchExpressions:
                        description: Requirements on its labels; all must be met.
                        items:
                          description: A requirement on one label.
                          properties:
                            key:
                              description: The label's key.
                              x-kubernetes-int-or-string: true
                            operator:
                              description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                              x-kubernetes-int-or-string: true
                            values:
                              description: At least one for `In` and `NotIn`, and none for the others.
                              items:
                                x-kubernetes-int-or-string: true
                              type: array
                          required:
                          - key
                          - operator
                          type: object
                        type: array
                      matchLabels:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Labels that the cluster must have.
                        type: object
                    type: object
                  rollout:
                    description: The pace of updates.
                    properties:
                      check:
                        description: >-
                          A job of this goal that runs in each site once a revision is ready there. Its
                          failure counts against the revision.
                        x-kubernetes-int-or-string: true
                      maxFailed:
                        description: "The updated sites that may fail before the revision is undone: `2`, `5%`; 10%, and at least one, when it is left out."
                        x-kubernetes-int-or-string: true
                      waves:
                        description: >-
                          The waves in order; 5%, 15% and 50% when it is left out. The remaining sites
                          form a last one.
                        items:
                          description: One wave, with either `clusters` or `clusterSelector`.
                          properties:
                            clusterSelector:
                              description: The sites that it updates.
                              properties:
                                matchExpressions:
                                  description: Requirements on its labels; all must be met.
                                  items:
                                    description: A requirement on one label.
                                    properties:
                                      key:
                                        description: The label's key.
                                        x-kubernetes-int-or-string: true
                                      operator:
                                        description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                        x-kubernetes-int-or-string: true
                                      values:
                                        description: At least one for `In` and `NotIn`, and none for the others.
                                        items:
                                          x-kubernetes-int-or-string: true
                                        type: array
                                    required:
                                    - key
                                    - operator
                                    type: object
                                  type: array
                                matchLabels:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Labels that the cluster must have.
                                  type: object
                              type: object
                            clusters:
                              description: "The sites that are updated after it, with those of earlier waves: `3`, `10%`."
                              x-kubernetes-int-or-string: true
                            pause:
                              description: >-
                                The time for which it is watched further after its verdict, such as `1h`;
                                `manual` waits for `weft rollout promote`.
                              x-kubernetes-int-or-string: true
                          type: object
                        type: array
                    type: object
                  values:
                    additionalProperties:
                      x-kubernetes-int-or-string: true
                    description: >-
                      The defaults of `${values.NAME}`, which `weft cluster set --value` overrides
                      for one cluster.
                    type: object
                required:
                - clusterSelector
                type: object
              grants:
                description: Permissions to call without a link.
                items:
                  description: "Permission to call without a link: to a namespace, or to the hosts of a cluster."
                  properties:
                    service:
                      description: >-
                        The service that may be called; all of them when neither this nor `services` is
                        given.
                      x-kubernetes-int-or-string: true
                    services:
                      description: The services that may be called.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    toHostsOf:
                      description: To processes on the hosts of this cluster.
                      x-kubernetes-int-or-string: true
                    toNamespace:
                      description: To all instances of this namespace.
                      x-kubernetes-int-or-string: true
                  type: object
                type: array
              links:
                description: >-
                  Calls between services; a link also permits the call. `all` links every pair of
                  its services.
                x-kubernetes-preserve-unknown-fields: true
              partition:
                additionalProperties:
                  x-kubernetes-int-or-string: true
                description: >-
                  Labels of the clusters among which it is planned first; derived from its
                  constraints and callers when it is left out.
                type: object
              priority:
                description: >-
                  A higher priority preempts lower ones when capacity is short; 0 when it is left
                  out.
                type: integer
              project:
                description: >-
                  The Compose project that it stands for. Each apply then starts the services
                  that have exited.
                x-kubernetes-int-or-string: true
              services:
                description: Its services.
                items:
                  description: One service.
                  properties:
                    addresses:
                      description: >-
                        The IP addresses of a database or device outside the mesh. With `balanced` they
                        share the connections.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    aliases:
                      description: Further host names, for callers in the application.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    anyPort:
                      description: >-
                        Undeclared TCP and UDP ports of its addresses lead to the same port of an
                        instance.
                      type: boolean
                    args:
                      description: Arguments of the image's entrypoint, in place of the image's own.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    autoscale:
                      description: Scales the number of instances by their load.
                      properties:
                        callsPerInstance:
                          description: Target of the calls per second that one instance takes.
                          type: integer
                        cpu:
                          description: "Target of the mean CPU use, as a share of `requests.cpu`: `70%`."
                          x-kubernetes-preserve-unknown-fields: true
                        max:
                          description: The maximum number of instances.
                          type: integer
                        min:
                          description: The minimum number of instances; 1 when it is left out.
                          type: integer
                        predict:
                          description: Learns the daily pattern and scales ahead of it.
                          type: boolean
                        responseTime:
                          description: "Target of the median response time that callers see, with the network: `200ms`."
                          x-kubernetes-int-or-string: true
                      required:
                      - max
                      type: object
                    backends:
                      description: The services whose instances its addresses lead to; it then has none of its own.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    backup:
                      description: Scheduled backups of its volumes, on plain hosts.
                      properties:
                        every:
                          description: The time between two backups, as in `6h`.
                          x-kubernetes-int-or-string: true
                        keep:
                          description: The number of backups that are kept; 7 when it is left out.
                          type: integer
                        repository:
                          description: "`s3:https://HOST/BUCKET`, or a directory of the host. Each slot gets a restic repository below it."
                          x-kubernetes-int-or-string: true
                        secret:
                          description: >-
                            The secret with the lines `RESTIC_PASSWORD=...` and, for S3,
                            `AWS_ACCESS_KEY_ID=...` and `AWS_SECRET_ACCESS_KEY=...`.
                          x-kubernetes-int-or-string: true
                      required:
                      - every
                      - repository
                      - secret
                      type: object
                    closeConnectionsOnUnready:
                      description: Resets the connections of an instance that fails its readiness probe.
                      type: boolean
                    command:
                      description: Program and arguments.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    constraints:
                      description: Placement constraints.
                      properties:
                        arch:
                          description: "Any of these architectures of the node, such as `amd64` or `arm64`: one name, or a list."
                          x-kubernetes-preserve-unknown-fields: true
                        cluster:
                          description: "Any of these clusters: one name, or a list."
                          x-kubernetes-preserve-unknown-fields: true
                        gpu:
                          description: GPUs that one instance needs; the same as `requests.gpu`.
                          type: integer
                        labels:
                          additionalProperties:
                            x-kubernetes-int-or-string: true
                          description: Labels that the cluster must have.
                          type: object
                        location:
                          description: Only clusters that state a location near this point.
                          properties:
                            latitude:
                              description: Degrees north.
                              type: number
                            longitude:
                              description: Degrees east.
                              type: number
                            maxDistance:
                              description: "The great-circle distance: `50km`."
                              x-kubernetes-int-or-string: true
                          required:
                          - latitude
                          - longitude
                          - maxDistance
                          type: object
                        matchExpressions:
                          description: Requirements on the cluster's labels, as in Kubernetes; all must be met.
                          items:
                            description: A requirement on one label.
                            properties:
                              key:
                                description: The label's key.
                                x-kubernetes-int-or-string: true
                              operator:
                                description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                x-kubernetes-int-or-string: true
                              values:
                                description: At least one for `In` and `NotIn`, and none for the others.
                                items:
                                  x-kubernetes-int-or-string: true
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                          type: array
                        minUplink:
                          description: "The least `uplink` of a cluster that states one: `10Mbps`."
                          x-kubernetes-int-or-string: true
                        residency:
                          description: Any of these regions.
                          items:
                            x-kubernetes-int-or-string: true
                          type: array
                        tier:
                          description: Any of these tiers.
                          items:
                            description: A cluster's position in the cloud-edge continuum.
                            x-kubernetes-int-or-string: true
                          type: array
                      type: object
                    dependsOn:
                      description: The services that each of its versions waits for.
                      items:
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    devices:
                      description: >-
                        Devices of the host. The service runs on a node that has them all; needs `weft
                        privileges allow`.
                      items:
                        description: A device of the host, or a directory of them.
                        properties:
                          hostPath:
                            description: Its path on the host.
                            x-kubernetes-int-or-string: true
                          path:
                            description: Its path in the container; the same when it is left out.
                            x-kubernetes-int-or-string: true
                        required:
                        - hostPath
                        type: object
                      type: array
                    egress:
                      description: "`none`: instances reach only their links; `all`: a cloud's metadata service too; `host` when it is left out."
                      x-kubernetes-int-or-string: true
                    entrypoint:
                      description: Like `command`, but always a program of the image, in place of its entrypoint.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    env:
                      description: "Environment of its instances: `{ NAME: value }`, or a list of `NAME=value` or of `name` and `value`."
                      x-kubernetes-preserve-unknown-fields: true
                    externalName:
                      description: >-
                        The DNS name of a database or device outside the mesh, to which its addresses
                        lead. It then needs no image.
                      x-kubernetes-int-or-string: true
                    failOpen:
                      description: >-
                        While no instance is ready, the unready ones get the calls. None is replaced
                        for being unready.
                      type: boolean
                    fallback:
                      description: >-
                        The service of the same namespace that takes its new connections while none of
                        its own instances is usable.
                      x-kubernetes-int-or-string: true
                    files:
                      description: Files that are written before an instance starts.
                      items:
                        description: A file that is written before an instance starts.
                        properties:
                          content:
                            description: Its text.
                            x-kubernetes-int-or-string: true
                          mode:
                            description: Its permissions, octal; `0644` when it is left out.
                            x-kubernetes-int-or-string: true
                          path:
                            description: The path inside the instance.
                            x-kubernetes-int-or-string: true
                        required:
                        - path
                        - content
                        type: object
                      type: array
                    hostAliases:
                      description: Further lines of the container's `/etc/hosts`.
                      items:
                        description: A line of `/etc/hosts`.
                        properties:
                          hostnames:
                            description: Its names.
                            items:
                              x-kubernetes-int-or-string: true
                            type: array
                          ip:
                            description: An address, or `host-gateway` for the instance's host.
                            x-kubernetes-int-or-string: true
                        required:
                        - ip
                        - hostnames
                        type: object
                      type: array
                    hostNetwork:
                      description: >-
                        The container uses its node's network, and declares no ports; needs `weft
                        privileges allow`.
                      type: boolean
                    hostTimeZone:
                      description: On hosts, the container sees the host's `/etc/localtime` and `/etc/timezone`.
                      type: boolean
                    hostname:
                      description: The container's host name; `SERVICE-NUMBER` when it is left out.
                      x-kubernetes-int-or-string: true
                    image:
                      description: Container image.
                      x-kubernetes-int-or-string: true
                    imageHealthcheck:
                      description: On hosts, the image's `HEALTHCHECK` is the readiness probe if there is no other.
                      type: boolean
                    imagePullSecrets:
                      description: Secrets of the namespace with logins to the image's registry.
                      items:
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    ingress:
                      description: The clusters that its users call from.
                      items:
                        description: Calls of users from outside the application.
                        properties:
                          cluster:
                            description: The cluster in which they enter.
                            x-kubernetes-int-or-string: true
                          maxLatency:
                            description: "The longest round trip from there to any replica: `20ms`."
                            x-kubernetes-int-or-string: true
                          rate:
                            description: Calls per second.
                            type: integer
                        required:
                        - cluster
                        - rate
                        type: object
                      type: array
                    init:
                      description: PID 1 of the container is a program that forwards signals and reaps orphans.
                      type: boolean
                    keepImageVolumes:
                      description: >-
                        The `VOLUME`s of its image outlast an instance. They then keep the slot on its
                        host, like a volume of its own.
                      type: boolean
                    keepWritableLayer:
                      description: >-
                        On hosts, the container's files outlast a restart of its process. They still
                        end with the instance.
                      type: boolean
                    limits:
                      description: Resource limits of one instance.
                      properties:
                        cpu:
                          description: "CPU: `500m`, `2`; unlimited when it is left out."
                          x-kubernetes-preserve-unknown-fields: true
                        egressBandwidth:
                          description: "The rate at which it may send into the mesh: `5Mbps`; unlimited when it is left out."
                          x-kubernetes-int-or-string: true
                        memory:
                          description: "Memory: `512Mi`, or `none`; `requests.memory` when it is left out."
                          x-kubernetes-int-or-string: true
                      type: object
                    liveness:
                      description: Restarts the process on failure; checked once the instance has been ready.
                      properties:
                        exec:
                          description: A command inside the instance that exits with 0.
                          properties:
                            command:
                              description: Program and arguments.
                              items:
                                x-kubernetes-int-or-string: true
                              type: array
                          required:
                          - command
                          type: object
                        failureThreshold:
                          description: Consecutive failures after which the probe fails; 3 when it is left out.
                          type: integer
                        grpc:
                          description: A gRPC health check that answers `SERVING`.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                            service:
                              description: The name to ask for; the whole server when it is left out.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        http:
                          description: A GET that is answered with a status from 200 to 399.
                          properties:
                            httpHeaders:
                              description: Headers of the request.
                              items:
                                description: An HTTP header.
                                properties:
                                  name:
                                    description: Its name.
                                    x-kubernetes-int-or-string: true
                                  value:
                                    description: Its value.
                                    x-kubernetes-int-or-string: true
                                required:
                                - name
                                - value
                                type: object
                              type: array
                            path:
                              description: Path and query; `/` when it is left out.
                              x-kubernetes-int-or-string: true
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        httpGet:
                          description: A GET that is answered with a status from 200 to 399.
                          properties:
                            httpHeaders:
                              description: Headers of the request.
                              items:
                                description: An HTTP header.
                                properties:
                                  name:
                                    description: Its name.
                                    x-kubernetes-int-or-string: true
                                  value:
                                    description: Its value.
                                    x-kubernetes-int-or-string: true
                                required:
                                - name
                                - value
                                type: object
                              type: array
                            path:
                              description: Path and query; `/` when it is left out.
                              x-kubernetes-int-or-string: true
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        initialDelaySeconds:
                          description: From the start of the process to the first check; 0 when it is left out.
                          x-kubernetes-int-or-string: true
                        periodSeconds:
                          description: >-
                            Seconds between checks, fewer until the instance is ready; 10 when it is left
                            out.
                          x-kubernetes-int-or-string: true
                        successThreshold:
                          description: Consecutive successes after which a failed probe passes; 1 when it is left out.
                          type: integer
                        tcp:
                          description: A TCP connection that is accepted.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        tcpSocket:
                          description: A TCP connection that is accepted.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        timeoutSeconds:
                          description: The timeout of one check; 1 when it is left out.
                          x-kubernetes-int-or-string: true
                      type: object
                    livenessProbe:
                      description: Restarts the process on failure; checked once the instance has been ready.
                      properties:
                        exec:
                          description: A command inside the instance that exits with 0.
                          properties:
                            command:
                              description: Program and arguments.
                              items:
                                x-kubernetes-int-or-string: true
                              type: array
                          required:
                          - command
                          type: object
                        failureThreshold:
                          description: Consecutive failures after which the probe fails; 3 when it is left out.
                          type: integer
                        grpc:
                          description: A gRPC health check that answers `SERVING`.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                            service:
                              description: The name to ask for; the whole server when it is left out.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        http:
                          description: A GET that is answered with a status from 200 to 399.
                          properties:
                            httpHeaders:
                              description: Headers of the request.
                              items:
                                description: An HTTP header.
                                properties:
                                  name:
                                    description: Its name.
                                    x-kubernetes-int-or-string: true
                                  value:
                                    description: Its value.
                                    x-kubernetes-int-or-string: true
                                required:
                                - name
                                - value
                                type: object
                              type: array
                            path:
                              description: Path and query; `/` when it is left out.
                              x-kubernetes-int-or-string: true
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        httpGet:
                          description: A GET that is answered with a status from 200 to 399.
                          properties:
                            httpHeaders:
                              description: Headers of the request.
                              items:
                                description: An HTTP header.
                                properties:
                                  name:
                                    description: Its name.
                                    x-kubernetes-int-or-string: true
                                  value:
                                    description: Its value.
                                    x-kubernetes-int-or-string: true
                                required:
                                - name
                                - value
                                type: object
                              type: array
                            path:
                              description: Path and query; `/` when it is left out.
                              x-kubernetes-int-or-string: true
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        initialDelaySeconds:
                          description: From the start of the process to the first check; 0 when it is left out.
                          x-kubernetes-int-or-string: true
                        periodSeconds:
                          description: >-
                            Seconds between checks, fewer until the instance is ready; 10 when it is left
                            out.
                          x-kubernetes-int-or-string: true
                        successThreshold:
                          description: Consecutive successes after which a failed probe passes; 1 when it is left out.
                          type: integer
                        tcp:
                          description: A TCP connection that is accepted.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        tcpSocket:
                          description: A TCP connection that is accepted.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        timeoutSeconds:
                          description: The timeout of one check; 1 when it is left out.
                          x-kubernetes-int-or-string: true
                      type: object
                    maxRestarts:
                      description: "On hosts, with `mayComplete` or `restart: onFailure`: the restarts after which a failure is final."
                      type: integer
                    maxSurge:
                      description: "Instances that updates and moves may start beyond `replicas`: `1`, `25%`."
                      x-kubernetes-int-or-string: true
                    maxUnavailable:
                      description: "Replicas that updates and moves may stop before their replacements are ready: `1`, `25%`."
                      x-kubernetes-int-or-string: true
                    mayComplete:
                      description: >-
                        On hosts, an exit with 0 completes the container. Until then it is a server,
                        not a job.
                      type: boolean
                    minReadySeconds:
                      description: "The time that each new instance of an update must stay ready. When it is left out: 10 for the first, 0 for the others."
                      x-kubernetes-int-or-string: true
                    move:
                      description: "`auto` lets it move with its volumes when the gain pays for the copy and the pause; `manual` when it is left out."
                      x-kubernetes-int-or-string: true
                    name:
                      description: An RFC 1123 label, unique in the application.
                      x-kubernetes-int-or-string: true
                    networks:
                      description: >-
                        Networks of the namespace. It may call the services of other applications on
                        them, by their plain names.
                      items:
                        description: A service's place on a network.
                        properties:
                          aliases:
                            description: >-
                              Further host names, for callers on this network. Several services may have the
                              same.
                            items:
                              x-kubernetes-int-or-string: true
                            type: array
                          name:
                            description: The network's name in the namespace.
                            x-kubernetes-int-or-string: true
                        required:
                        - name
                        type: object
                      type: array
                    nodeSelector:
                      additionalProperties:
                        x-kubernetes-int-or-string: true
                      description: Labels that the node must have.
                      type: object
                    outlierDetection:
                      description: "`false`: an instance whose calls fail or hang keeps its share of new connections; `true` when it is left out."
                      type: boolean
                    pinned:
                      description: "Disables optimising moves: it leaves its cluster only when that is lost or drained, or a user moves it."
                      type: boolean
                    podTemplate:
                      description: >-
                        A part of a pod template, merged into Weft's. The service then runs only on
                        Kubernetes, where an admin allows it.
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    policies:
                      description: >-
                        The policies for which it has addresses; `balanced` and `closest` when it is
                        left out.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    ports:
                      description: The ports that its addresses answer.
                      items:
                        description: A declared port.
                        properties:
                          follow:
                            description: "UDP only: flows move to another instance at once when theirs drains or dies, instead of being drained."
                            type: boolean
                          name:
                            description: An RFC 1123 label, unique in the service.
                            x-kubernetes-int-or-string: true
                          port:
                            description: The port on the service's VIPs.
                            type: integer
                          protocol:
                            description: TCP when it is left out.
                            x-kubernetes-int-or-string: true
                          publish:
                            description: "Opens a port on nodes that leads to this one: `true`, a number, or `port` and `clusters`. Without `clusters`, in those where the service runs."
                            x-kubernetes-preserve-unknown-fields: true
                          readiness:
                            description: "`false`: an instance without a readiness probe is ready even if it does not listen here."
                            type: boolean
                          targetPort:
                            description: The port on which instances listen; `port` when it is left out.
                            type: integer
                        required:
                        - name
                        - port
                        type: object
                      type: array
                    postStart:
                      description: >-
                        Commands that run in turn in a new container, before it is ready. A failure
                        restarts it.
                      items:
                        description: A command inside the container.
                        properties:
                          command:
                            description: Program and arguments.
                            items:
                              x-kubernetes-int-or-string: true
                            type: array
                          env:
                            additionalProperties:
                              x-kubernetes-int-or-string: true
                            description: Variables beside the container's.
                            type: object
                          user:
                            description: The user it runs as; the container's when it is left out.
                            x-kubernetes-int-or-string: true
                          workingDir:
                            description: Its working directory; the container's when it is left out.
                            x-kubernetes-int-or-string: true
                        required:
                        - command
                        type: object
                      type: array
                    preStop:
                      description: Commands that run in turn before the stop signal, within the grace period.
                      items:
                        description: A command inside the container.
                        properties:
                          command:
                            description: Program and arguments.
                            items:
                              x-kubernetes-int-or-string: true
                            type: array
                          env:
                            additionalProperties:
                              x-kubernetes-int-or-string: true
                            description: Variables beside the container's.
                            type: object
                          user:
                            description: The user it runs as; the container's when it is left out.
                            x-kubernetes-int-or-string: true
                          workingDir:
                            description: Its working directory; the container's when it is left out.
                            x-kubernetes-int-or-string: true
                        required:
                        - command
                        type: object
                      type: array
                    publishNotReadyAddresses:
                      description: >-
                        An instance gets calls as soon as it runs, as the members of a quorum must to
                        get ready.
                      type: boolean
                    readOnlyFiles:
                      description: >-
                        The container cannot write to its `files` and `secrets`, as always on
                        Kubernetes.
                      type: boolean
                    readOnlyRoot:
                      description: The container may write only to its volumes.
                      type: boolean
                    readiness:
                      description: >-
                        The readiness probe; without it, an instance is ready once it listens on every
                        declared TCP port.
                      properties:
                        exec:
                          description: A command inside the instance that exits with 0.
                          properties:
                            command:
                              description: Program and arguments.
                              items:
                                x-kubernetes-int-or-string: true
                              type: array
                          required:
                          - command
                          type: object
                        failureThreshold:
                          description: Consecutive failures after which the probe fails; 3 when it is left out.
                          type: integer
                        grpc:
                          description: A gRPC health check that answers `SERVING`.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                            service:
                              description: The name to ask for; the whole server when it is left out.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        http:
                          description: A GET that is answered with a status from 200 to 399.
                          properties:
                            httpHeaders:
                              description: Headers of the request.
                              items:
                                description: An HTTP header.
                                properties:
                                  name:
                                    description: Its name.
                                    x-kubernetes-int-or-string: true
                                  value:
                                    description: Its value.
                                    x-kubernetes-int-or-string: true
                                required:
                                - name
                                - value
                                type: object
                              type: array
                            path:
                              description: Path and query; `/` when it is left out.
                              x-kubernetes-int-or-string: true
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        httpGet:
                          description: A GET that is answered with a status from 200 to 399.
                          properties:
                            httpHeaders:
                              description: Headers of the request.
                              items:
                                description: An HTTP header.
                                properties:
                                  name:
                                    description: Its name.
                                    x-kubernetes-int-or-string: true
                                  value:
                                    description: Its value.
                                    x-kubernetes-int-or-string: true
                                required:
                                - name
                                - value
                                type: object
                              type: array
                            path:
                              description: Path and query; `/` when it is left out.
                              x-kubernetes-int-or-string: true
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        initialDelaySeconds:
                          description: From the start of the process to the first check; 0 when it is left out.
                          x-kubernetes-int-or-string: true
                        periodSeconds:
                          description: >-
                            Seconds between checks, fewer until the instance is ready; 10 when it is left
                            out.
                          x-kubernetes-int-or-string: true
                        successThreshold:
                          description: Consecutive successes after which a failed probe passes; 1 when it is left out.
                          type: integer
                        tcp:
                          description: A TCP connection that is accepted.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        tcpSocket:
                          description: A TCP connection that is accepted.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        timeoutSeconds:
                          description: The timeout of one check; 1 when it is left out.
                          x-kubernetes-int-or-string: true
                      type: object
                    readinessProbe:
                      description: >-
                        The readiness probe; without it, an instance is ready once it listens on every
                        declared TCP port.
                      properties:
                        exec:
                          description: A command inside the instance that exits with 0.
                          properties:
                            command:
                              description: Program and arguments.
                              items:
                                x-kubernetes-int-or-string: true
                              type: array
                          required:
                          - command
                          type: object
                        failureThreshold:
                          description: Consecutive failures after which the probe fails; 3 when it is left out.
                          type: integer
                        grpc:
                          description: A gRPC health check that answers `SERVING`.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                            service:
                              description: The name to ask for; the whole server when it is left out.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        http:
                          description: A GET that is answered with a status from 200 to 399.
                          properties:
                            httpHeaders:
                              description: Headers of the request.
                              items:
                                description: An HTTP header.
                                properties:
                                  name:
                                    description: Its name.
                                    x-kubernetes-int-or-string: true
                                  value:
                                    description: Its value.
                                    x-kubernetes-int-or-string: true
                                required:
                                - name
                                - value
                                type: object
                              type: array
                            path:
                              description: Path and query; `/` when it is left out.
                              x-kubernetes-int-or-string: true
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        httpGet:
                          description: A GET that is answered with a status from 200 to 399.
                          properties:
                            httpHeaders:
                              description: Headers of the request.
                              items:
                                description: An HTTP header.
                                properties:
                                  name:
                                    description: Its name.
                                    x-kubernetes-int-or-string: true
                                  value:
                                    description: Its value.
                                    x-kubernetes-int-or-string: true
                                required:
                                - name
                                - value
                                type: object
                              type: array
                            path:
                              description: Path and query; `/` when it is left out.
                              x-kubernetes-int-or-string: true
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        initialDelaySeconds:
                          description: From the start of the process to the first check; 0 when it is left out.
                          x-kubernetes-int-or-string: true
                        periodSeconds:
                          description: >-
                            Seconds between checks, fewer until the instance is ready; 10 when it is left
                            out.
                          x-kubernetes-int-or-string: true
                        successThreshold:
                          description: Consecutive successes after which a failed probe passes; 1 when it is left out.
                          type: integer
                        tcp:
                          description: A TCP connection that is accepted.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        tcpSocket:
                          description: A TCP connection that is accepted.
                          properties:
                            port:
                              description: The instance's port, or the name of a declared one.
                              x-kubernetes-int-or-string: true
                          required:
                          - port
                          type: object
                        timeoutSeconds:
                          description: The timeout of one check; 1 when it is left out.
                          x-kubernetes-int-or-string: true
                      type: object
                    replicas:
                      description: >-
                        The number of instances; 1 when it is left out. With `autoscale`, the number at
                        the start.
                      type: integer
                    requests:
                      description: Resources that one instance needs.
                      properties:
                        cpu:
                          description: "CPU: `250m`, `2`."
                          x-kubernetes-preserve-unknown-fields: true
                        ephemeralStorage:
                          description: "Disk for the writable layer, temporary files and logs: `2Gi`. It is reserved, and no limit."
                          x-kubernetes-int-or-string: true
                        gpu:
                          description: GPUs.
                          type: integer
                        memory:
                          description: "Memory: `64Mi`."
                          x-kubernetes-int-or-string: true
                      type: object
                    restart:
                      description: "`onFailure` or `never` makes it a job that completes; `always` when it is left out."
                      x-kubernetes-int-or-string: true
                    restartPolicy:
                      description: "`onFailure` or `never` makes it a job that completes; `always` when it is left out."
                      x-kubernetes-int-or-string: true
                    secrets:
                      description: Secrets of the namespace (`weft secret set`) that an instance is given.
                      items:
                        description: A secret, as a variable, a file or both.
                        properties:
                          env:
                            description: The variable that holds it.
                            x-kubernetes-int-or-string: true
                          mode:
                            description: The permissions of that file, octal.
                            x-kubernetes-int-or-string: true
                          name:
                            description: The name by which `weft secret set` knows it.
                            x-kubernetes-int-or-string: true
                          path:
                            description: The file that holds it.
                            x-kubernetes-int-or-string: true
                        required:
                        - name
                        type: object
                      type: array
                    securityContext:
                      description: >-
                        The container's privileges. Those beyond the default need `weft privileges
                        allow`.
                      properties:
                        allowPrivilegeEscalation:
                          description: "`false`: setuid programs and file capabilities give it nothing."
                          type: boolean
                        capabilities:
                          description: Changes to the default capabilities.
                          properties:
                            add:
                              description: Those that it gets too.
                              items:
                                x-kubernetes-int-or-string: true
                              type: array
                            drop:
                              description: Those that it loses.
                              items:
                                x-kubernetes-int-or-string: true
                              type: array
                          type: object
                        privileged:
                          description: It gets all capabilities and devices of its host, and no seccomp profile.
                          type: boolean
                        supplementalGroups:
                          description: "Further groups of its user: numbers, or names in the image."
                          items:
                            x-kubernetes-int-or-string: true
                          type: array
                        sysctls:
                          description: Kernel parameters of its network and IPC namespaces.
                          items:
                            description: A kernel parameter.
                            properties:
                              name:
                                description: As in `net.core.somaxconn`.
                                x-kubernetes-int-or-string: true
                              value:
                                description: Its value.
                                x-kubernetes-int-or-string: true
                            required:
                            - name
                            - value
                            type: object
                          type: array
                      type: object
                    splice:
                      description: Does nothing and is accepted with a warning. All connections use TCP.
                      type: boolean
                    spread:
                      description: No two replicas share a `cluster`, or a `node`.
                      x-kubernetes-int-or-string: true
                    startupSeconds:
                      description: >-
                        The time that an instance may take to get ready; by default 60 s until it runs,
                        and 600 s from then on.
                      x-kubernetes-int-or-string: true
                    stdin:
                      description: The container's standard input stays open.
                      type: boolean
                    stopSignal:
                      description: The signal that asks an instance to end; SIGTERM when it is left out.
                      x-kubernetes-int-or-string: true
                    terminationGracePeriodSeconds:
                      description: "Seconds from the stop signal to SIGKILL. When it is left out: 30, and 5 for a single writer that lost its lease."
                      x-kubernetes-int-or-string: true
                    tolerationSeconds:
                      description: >-
                        The time for which it waits for a lost cluster before its instances there are
                        replaced; 0 when it is left out.
                      x-kubernetes-int-or-string: true
                    tty:
                      description: The container's standard streams are a terminal.
                      type: boolean
                    ulimits:
                      description: Limits of the container's processes.
                      items:
                        description: A limit of each process; -1 is unlimited.
                        properties:
                          hard:
                            description: The most to which a process may raise it; `soft` when it is left out.
                            type: integer
                          name:
                            description: As in `nofile` or `memlock`.
                            x-kubernetes-int-or-string: true
                          soft:
                            description: The limit.
                            type: integer
                        required:
                        - name
                        - soft
                        type: object
                      type: array
                    unsetEnv:
                      description: On hosts, the variables of the image that the container does not get.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    user:
                      description: "The user it runs as: `postgres`, `999` or `user:group`; root when it is left out."
                      x-kubernetes-int-or-string: true
                    vips:
                      description: Fixed VIPs that the service requests.
                      items:
                        description: A fixed VIP that a service requests.
                        properties:
                          address:
                            description: The address, IPv4 or IPv6.
                            x-kubernetes-int-or-string: true
                          policy:
                            description: The policy; the address must be one of that policy's.
                            x-kubernetes-int-or-string: true
                        required:
                        - policy
                        - address
                        type: object
                      type: array
                    volumes:
                      description: Directories that outlive an instance.
                      items:
                        description: A directory that outlives an instance.
                        properties:
                          claimName:
                            description: >-
                              A volume of the application. All that name it run on one node, and without
                              `hostPath` share one directory.
                            x-kubernetes-int-or-string: true
                          create:
                            description: "With `hostPath`, and `shared: false` or `readOnly`: the directory is created if no host has it and the slot never had data there."
                            type: boolean
                          emptyDir:
                            description: "`{}`: each instance gets an empty directory that ends with it, as for logs or caches. It keeps the slot nowhere."
                            properties:
                              gid:
                                description: On hosts, its group; root when it is left out.
                                type: integer
                              medium:
                                description: "`Memory` makes it a tmpfs, which on hosts is empty at each start. The other fields need it."
                                x-kubernetes-int-or-string: true
                              mode:
                                description: "On hosts, its permissions, octal. When it is left out: for root those of the image's directory, or else `1777`."
                                x-kubernetes-int-or-string: true
                              sizeLimit:
                                description: The most that it holds; half of the node's memory when it is left out.
                                x-kubernetes-int-or-string: true
                              uid:
                                description: On hosts, its owner; root when it is left out.
                                type: integer
                            type: object
                          hostPath:
                            description: >-
                              The host's directory; when it is left out, each slot has one of its own on the
                              machine where it runs.
                            x-kubernetes-int-or-string: true
                          mountPath:
                            description: The path inside the instance.
                            x-kubernetes-int-or-string: true
                          name:
                            description: An RFC 1123 label, unique in the service.
                            x-kubernetes-int-or-string: true
                          readOnly:
                            description: Instances may not write to it.
                            type: boolean
                          shared:
                            description: "With `hostPath`: whether every host sees the same directory there. `false` keeps each slot where it first ran."
                            type: boolean
                          size:
                            description: >-
                              The space that a slot's claim requests on Kubernetes; `1Gi` when it is left
                              out. Hosts set no limit.
                            x-kubernetes-int-or-string: true
                          storageClassName:
                            description: >-
                              The storage class of a slot's claim on Kubernetes; the cluster's default when
                              it is left out.
                            x-kubernetes-int-or-string: true
                          subPath:
                            description: The file or directory inside the volume to mount instead of its root.
                            x-kubernetes-int-or-string: true
                          upload:
                            description: >-
                              A folder or file that `weft apply` uploads to fill the volume, relative to the
                              goal file; or the digest of an upload.
                            x-kubernetes-int-or-string: true
                        required:
                        - name
                        - mountPath
                        type: object
                      type: array
                    workingDir:
                      description: Working directory.
                      x-kubernetes-int-or-string: true
                    writers:
                      description: "`one`: never two copies of an instance at a time; `many` when it is left out."
                      x-kubernetes-int-or-string: true
                  required:
                  - name
                  type: object
                type: array
              weights:
                description: Weights of the placement goals; equal when it is left out.
                properties:
                  cost:
                    description: Money.
                    type: number
                  energy:
                    description: Carbon of the power drawn.
                    type: number
                  latency:
                    description: Network latency of calls.
                    type: number
                  performance:
                    description: Spare capacity in the cluster.
                    type: number
                type: object
            required:
            - services
            type: object
          status:
            description: The state of an application in the mesh.
            properties:
              clusters:
                description: The clusters in which it runs, with commas between them.
                type: string
              conditions:
                description: "`Ready`, with the reason where it is not."
                items:
                  description: A condition in the form of Kubernetes' API conventions.
                  properties:
                    lastTransitionTime:
                      description: The last change of `status`, RFC 3339.
                      type: string
                    message:
                      description: A sentence for people.
                      type: string
                    observedGeneration:
                      description: The generation that this condition is about.
                      type: integer
                    reason:
                      description: One word for programs.
                      type: string
                    status:
                      description: "`True`, `False`, or `Unknown` while no lead answers."
                      type: string
                    type:
                      description: "`Ready`."
                      type: string
                  type: object
                type: array
              instances:
                description: "Instances, or the sites of a fleet, that are ready and up to date, of those wanted: `2/3`."
                type: string
              observedGeneration:
                description: The generation that this status is about.
                type: integer
              sites:
                description: The sites of a fleet, by state.
                properties:
                  blocked:
                    description: Their member cannot be made, as for a missing value.
                    type: integer
                  failed:
                    description: Their update was undone, or a job failed.
                    type: integer
                  leaving:
                    description: They no longer match, and await `weft rollout prune`.
                    type: integer
                  offline:
                    description: Their clusters are lost.
                    type: integer
                  outdated:
                    description: Ready on another revision.
                    type: integer
                  ready:
                    description: Ready, and up to date.
                    type: integer
                  starting:
                    description: Not ready.
                    type: integer
                type: object
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      status: {}

---
# Source: weft/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: weft-agent }
rules:
  - { apiGroups: [""], resources: [namespaces, nodes, pods, services], verbs: [list, watch] }
  # For Weft's label and taint, to which the policy weft-node-label limits it.
  - { apiGroups: [""], resources: [nodes], verbs: [patch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [endpoints], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch] }
  # Everywhere: an object in a closed namespace is told so, and loses its finalizer.
  - { apiGroups: [weft.dev], resources: [meshapplications], verbs: [list, watch, patch] }
  - { apiGroups: [weft.dev], resources: [meshapplications/status], verbs: [patch] }
  # An object that is deleted with its CRD ends no application.
  - { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], resourceNames: [meshapplications.weft.dev], verbs: [get] }
  # The Multi-Cluster Services API, whose CRDs are optional. Everywhere, since a closed namespace loses Weft's imports.
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [list, watch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status], verbs: [patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, watch, delete] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create] }
  # Pulls, failed sandboxes and the decisions of node autoscalers.
  - { apiGroups: [""], resources: [events], verbs: [list, watch] }
  - { apiGroups: [apps], resources: [deployments, replicasets, statefulsets], verbs: [list, watch] }
  - { apiGroups: [batch], resources: [jobs], verbs: [list, watch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, watch] }
  - { apiGroups: [autoscaling], resources: [horizontalpodautoscalers], verbs: [list, watch] }
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  # weft kubernetes check, which the agent repeats.
  - { apiGroups: [apps], resources: [daemonsets], verbs: [list] }
  - { apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [list] }
  - { apiGroups: [crd.projectcalico.org, projectcalico.org], resources: [ippools], verbs: [list] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [cilium-config], verbs: [list] }
  # Policies that do not apply to net1, to warn of them.
  - { apiGroups: [cilium.io], resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies], verbs: [list] }
  - { apiGroups: [crd.projectcalico.org, projectcalico.org], resources: [networkpolicies, globalnetworkpolicies], verbs: [list] }
  - { apiGroups: [networking.k8s.aws], resources: [applicationnetworkpolicies, clusternetworkpolicies], verbs: [list] }
  - { apiGroups: [crd.antrea.io], resources: [networkpolicies, clusternetworkpolicies], verbs: [list] }
  - { apiGroups: [policy.networking.k8s.io], resources: [adminnetworkpolicies, baselineadminnetworkpolicies, clusternetworkpolicies], verbs: [list] }
---
# Source: weft/templates/agent.yaml
# The rights to write: bound in each listed namespace, or cluster-wide for all and for a selector.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: weft-services }
rules:
  - { apiGroups: [apps], resources: [deployments, statefulsets], verbs: [get, create, patch, delete] }
  - { apiGroups: [batch], resources: [jobs], verbs: [get, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, create, patch, delete] }
  # Pods that asked for net1 and started before their node had Weft.
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create] }
  # Older versions during an update.
  - { apiGroups: [apps], resources: [replicasets], verbs: [create, patch, delete] }
  # Pods are created only as dry runs, before one is ended for its successor.
  - { apiGroups: [""], resources: [pods], verbs: [get, create, patch, delete] }
  - { apiGroups: [""], resources: [secrets], verbs: [create, patch] }
  - { apiGroups: [""], resources: [services], verbs: [create, patch, delete] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [create, patch, delete] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [create, patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports/status], verbs: [patch] }
  # For kube-dns, which reads no slices.
  - { apiGroups: [""], resources: [endpoints], verbs: [create, patch] }
  # The warnings that a passed check of an image leaves.
  - { apiGroups: [""], resources: [events], verbs: [delete] }
  - { apiGroups: [""], resources: [pods/log], verbs: [get] }
  # weft exec. A WebSocket begins as a GET, and newer API servers ask for create too.
  - { apiGroups: [""], resources: [pods/exec], verbs: [get, create] }
  # An autoscaler on one of Weft's Deployments loses its target.
  - { apiGroups: [autoscaling], resources: [horizontalpodautoscalers], verbs: [patch] }
  - { apiGroups: [metrics.k8s.io], resources: [pods], verbs: [list] }
---
# Source: weft/templates/leave.yaml
# Nodes that are not ready are not waited for, and all lose Weft's label and taint.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: weft-leave }
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [list, patch] }
---
# Source: weft/templates/leave.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: weft-withdraw }
rules:
  - { apiGroups: [""], resources: [services], verbs: [list, patch, delete] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, delete] }
  - { apiGroups: [weft.dev], resources: [meshapplications], verbs: [list, patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [list] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status], verbs: [patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, delete] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], resourceNames: [weft-no-egress], verbs: [get, delete] }
  # Only a cluster-wide binding grants this.
  - { apiGroups: [""], resources: [namespaces], verbs: [list] }
---
# Source: weft/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: weft-agent }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-agent }
subjects: [{ kind: ServiceAccount, name: weft-agent, namespace: weft-system }]
---
# Source: weft/templates/leave.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: weft-leave }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-leave }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: weft-system }]
---
# Source: weft/templates/agent.yaml
# Its session, so that the leads know its next pod for the same agent, and its renewed certificate.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-agent, namespace: weft-system }
rules:
  - { apiGroups: [""], resources: [configmaps], verbs: [create] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [weft-agent-session, weft-ports], verbs: [get, patch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [weft-agent], verbs: [patch] }
  # The election, and the endpoint of the winner.
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [weft-agent, weft-agent-standby], verbs: [get, list, watch, update, patch] }
  # OpenShift demands the second for a slice with a pod's address.
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices, endpointslices/restricted], verbs: [create] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], resourceNames: [weft-agent-active], verbs: [patch, delete] }
---
# Source: weft/templates/init.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-init, namespace: weft-system }
rules:
  - { apiGroups: [""], resources: [secrets, configmaps], verbs: [get, create] }
---
# Source: weft/templates/leave.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-leave, namespace: weft-system }
rules:
  - { apiGroups: [apps], resources: [daemonsets], resourceNames: [weft-netmanager], verbs: [get, patch] }
  - { apiGroups: [apps], resources: [deployments], resourceNames: [weft-agent], verbs: [get, delete] }
  - { apiGroups: [""], resources: [pods], verbs: [list] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [weft-lead-start, weft-agent-session], verbs: [get] }
---
# Source: weft/templates/renew.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: weft-renew, namespace: weft-system }
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [weft-authority], verbs: [get] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [weft-leads, weft-agent, weft-admin], verbs: [get, patch] }
---
# Source: weft/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-agent, namespace: weft-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-agent }
subjects: [{ kind: ServiceAccount, name: weft-agent, namespace: weft-system }]
---
# Source: weft/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-services, namespace: "default" }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-services }
subjects: [{ kind: ServiceAccount, name: weft-agent, namespace: weft-system }]
---
# Source: weft/templates/init.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-init, namespace: weft-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-init }
subjects: [{ kind: ServiceAccount, name: weft-init, namespace: weft-system }]
---
# Source: weft/templates/leave.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-leave, namespace: weft-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-leave }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: weft-system }]
---
# Source: weft/templates/leave.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-withdraw, namespace: "default" }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft-withdraw }
subjects: [{ kind: ServiceAccount, name: weft-leave, namespace: weft-system }]

---
# Source: weft/templates/renew.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: weft-renew, namespace: weft-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft-renew }
subjects: [{ kind: ServiceAccount, name: weft-renew, namespace: weft-system }]
---
# Source: weft/templates/agent.yaml
apiVersion: v1
kind: Service
metadata: { name: weft-agent, namespace: weft-system }
spec:
  # No pod matches: the active agent writes the EndpointSlice weft-agent-active. Without a selector, Kubernetes would keep the
  # endpoints of an older chart.
  selector: { app.kubernetes.io/name: weft-agent, weft.dev/endpoints: by-election }
  ports: [{ name: nodes, port: 7100 }, { name: enrolment, port: 7101 }]
---
# Source: weft/templates/leads.yaml
# Any lead, for agents and users.
apiVersion: v1
kind: Service
metadata: { name: weft-leads, namespace: weft-system }
spec:
  selector: { app.kubernetes.io/name: weft-lead }
  type: NodePort
  ports: [{ name: weft, port: 7000, nodePort: 30700 }]
---
# Source: weft/templates/leads.yaml
# Each lead by its name, also before it is ready: they find each other so.
apiVersion: v1
kind: Service
metadata: { name: weft-lead, namespace: weft-system }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: weft-lead }
  ports: [{ name: weft, port: 7000 }]
---
# Source: weft/templates/netmanager.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: weft-netmanager, namespace: weft-system }
spec:
  # A version that does not start stops at the first node.
  minReadySeconds: 2
  selector: { matchLabels: { app.kubernetes.io/name: weft-netmanager } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-netmanager }
    spec:
      serviceAccountName: weft-netmanager
      automountServiceAccountToken: false
      hostNetwork: true
      terminationGracePeriodSeconds: 5
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - { key: type, operator: NotIn, values: [virtual-kubelet] }
                  - { key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate] }
      containers:
        - name: netmanager
          image: localhost/weft:0.6.0
          imagePullPolicy: IfNotPresent
          env:
            - { name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
          command:
            - weft-netmanager
            - run
            - --node=$(NODE)
            - --agent=$(WEFT_AGENT_SERVICE_HOST):7100
            - --enrol=$(WEFT_AGENT_SERVICE_HOST):7101
            - --token=/var/run/secrets/weft/token
            - --authority=/etc/weft/ca.crt
            - --credentials=/var/lib/weft/credentials
            - --state=/var/lib/weft/node
            - --bpffs=/host/bpf/weft
            - --tunnel-port=27460
            - --tunnels=/run/weft/tunnels.sock
            - --cni-bin=/host/cni/bin
            - --cni-conf=/host/cni/net.d
          # Ready while the node attaches new pods. The agent replaces pods without net1 only then.
          readinessProbe: { exec: { command: [weft-netmanager, ready] }, periodSeconds: 5, timeoutSeconds: 5 }
          resources: {"requests":{"cpu":"50m","memory":"128Mi"}}
          securityContext:
            seccompProfile: { type: RuntimeDefault }
            # SELinux denies the default type the host's files, bpffs among them. Nodes without SELinux ignore this.
            seLinuxOptions: { type: spc_t }
            # Never SYS_ADMIN. NET_RAW: clients of a backend that died are told so. DAC_OVERRIDE: Kubespray gives the CNI
            # folders to another user.
            capabilities: { drop: [ALL], add: [NET_ADMIN, BPF, PERFMON, NET_RAW, DAC_OVERRIDE] }
          volumeMounts:
            - { name: token, mountPath: /var/run/secrets/weft, readOnly: true }
            - { name: authority, mountPath: /etc/weft, readOnly: true }
            - { name: state, mountPath: /var/lib/weft }
            - { name: run, mountPath: /run/weft }
            - { name: run, mountPath: /var/run/wireguard, subPath: wireguard }
            # AppArmor's default profile denies writes below /sys/fs.
            - { name: bpf, mountPath: /host/bpf }
            - { name: tun, mountPath: /dev/net/tun }
            - { name: sysctl, mountPath: /host/sys/net }
            # The listening sockets of pods, for the event NotListening.
            - { name: proc, mountPath: /host/proc, readOnly: true }
            - { name: cni-bin, mountPath: /host/cni/bin }
            - { name: cni-conf, mountPath: /host/cni/net.d }
      volumes:
        - name: token
          projected: { sources: [{ serviceAccountToken: { audience: weft, expirationSeconds: 3600, path: token } }] }
        - { name: authority, configMap: { name: weft-authority } }
        - { name: state, hostPath: { path: /var/lib/weft, type: DirectoryOrCreate } }
        - { name: run, hostPath: { path: /run/weft, type: DirectoryOrCreate } }
        - { name: bpf, hostPath: { path: /sys/fs/bpf, type: Directory } }
        - { name: tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
        - { name: sysctl, hostPath: { path: /proc/sys/net, type: Directory } }
        - { name: proc, hostPath: { path: /proc, type: Directory } }
        - { name: cni-bin, hostPath: { path: /opt/cni/bin, type: DirectoryOrCreate } }
        - { name: cni-conf, hostPath: { path: /etc/cni/net.d, type: DirectoryOrCreate } }

---
# Source: weft/templates/tunnels.yaml
# The path manager, and userspace tunnels for nodes whose kernel has no WireGuard.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft-tunnels
  namespace: weft-system
  annotations: { weft.dev/settings: "c4a8af1525" }
spec:
  minReadySeconds: 5
  selector: { matchLabels: { app.kubernetes.io/name: weft-tunnels } }
  updateStrategy: { type: OnDelete }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-tunnels }
    spec:
      automountServiceAccountToken: false
      hostNetwork: true
      terminationGracePeriodSeconds: 5
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - { key: type, operator: NotIn, values: [virtual-kubelet] }
                  - { key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate] }
      containers:
        - name: tunnels
          image: localhost/weft:0.6.0
          imagePullPolicy: IfNotPresent
          command: [weft-netmanager, tunnels, --socket=/run/weft/tunnels.sock]
          resources: {"requests":{"cpu":"200m","memory":"32Mi"}}
          securityContext:
            seccompProfile: { type: RuntimeDefault }
            # SELinux denies the default type the host's files, bpffs among them. Nodes without SELinux ignore this.
            seLinuxOptions: { type: spc_t }
            # NET_RAW: the path manager tries direct paths from the tunnel's own port.
            capabilities: { drop: [ALL], add: [NET_ADMIN, NET_RAW] }
          volumeMounts:
            - { name: state, mountPath: /var/lib/weft }
            - { name: run, mountPath: /run/weft }
            - { name: run, mountPath: /var/run/wireguard, subPath: wireguard }
            - { name: tun, mountPath: /dev/net/tun }
            - { name: sysctl, mountPath: /host/sys/net }
      volumes:
        - { name: state, hostPath: { path: /var/lib/weft, type: DirectoryOrCreate } }
        - { name: run, hostPath: { path: /run/weft, type: DirectoryOrCreate } }
        - { name: tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
        - { name: sysctl, hostPath: { path: /proc/sys/net, type: Directory } }

---
# Source: weft/templates/agent.yaml
apiVersion: apps/v1
kind: Deployment
metadata: { name: weft-agent, namespace: weft-system }
spec:
  # One holds the Lease weft-agent; the others stand by.
  replicas: 2
  strategy: { type: RollingUpdate, rollingUpdate: { maxSurge: 1, maxUnavailable: 1 } }
  selector: { matchLabels: { app.kubernetes.io/name: weft-agent } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-agent }
      annotations:
        checksum/configuration: "9db3b5a7c7"
        # Its emptyDirs would keep the Cluster Autoscaler from removing the node.
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: state,run
    spec:
      serviceAccountName: weft-agent
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"effect":"NoExecute","key":"node.kubernetes.io/not-ready","operator":"Exists","tolerationSeconds":10},{"effect":"NoExecute","key":"node.kubernetes.io/unreachable","operator":"Exists","tolerationSeconds":10}]
      priorityClassName: "system-cluster-critical"
      # Cordoned, dead and tainted nodes do not count, so a single node takes all pods.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: { matchLabels: { app.kubernetes.io/name: weft-agent } }
          matchLabelKeys: [pod-template-hash]
      terminationGracePeriodSeconds: 7
      containers:
        - name: agent
          image: localhost/weft:0.6.0
          imagePullPolicy: IfNotPresent
          # The first install's default for networkPolicies.
          envFrom: [{ configMapRef: { name: weft-authority } }]
          env:
            # For forwarders and movers.
            - { name: WEFT_IMAGE, value: "localhost/weft:0.6.0" }
          command:
            - weft
            - agent
            - --config=/etc/weft/agent/agent.yaml
            - --credentials=/etc/weft/credentials
            - --listen=0.0.0.0:7100
            - --state=/var/lib/weft
            - --lead=$(WEFT_LEADS_SERVICE_HOST):7000
          ports:
            - { name: nodes, containerPort: 7100 }
            - { name: enrolment, containerPort: 7101 }
            - { name: election, containerPort: 7102 }
          # A drain evicts it together with other pods, whose deletion it must report before it hands over.
          lifecycle: { preStop: { sleep: { seconds: 2 } } }
          readinessProbe: { httpGet: { port: election }, periodSeconds: 2, timeoutSeconds: 2 }
          resources: {"requests":{"cpu":"50m","memory":"48Mi"}}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
          volumeMounts:
            - { name: configuration, mountPath: /etc/weft/agent, readOnly: true }
            - { name: credentials, mountPath: /etc/weft/credentials, readOnly: true }
            - { name: state, mountPath: /var/lib/weft }
            - { name: run, mountPath: /run/weft }
      volumes:
        - { name: configuration, configMap: { name: weft-agent } }
        - { name: credentials, secret: { secretName: weft-agent, defaultMode: 0400 } }
        # What runs is in the API server; the leads tell the rest again.
        - { name: state, emptyDir: {} }
        - { name: run, emptyDir: {} }

---
# Source: weft/templates/leads.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: weft-lead, namespace: weft-system }
spec:
  serviceName: weft-lead
  replicas: 3
  # A new group needs all of them at once.
  podManagementPolicy: Parallel
  # A replaced lead catches up before the next one goes.
  minReadySeconds: 5
  selector: { matchLabels: { app.kubernetes.io/name: weft-lead } }
  template:
    metadata:
      labels: { app.kubernetes.io/name: weft-lead }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {"kubernetes.io/os":"linux"}
      priorityClassName: "system-cluster-critical"
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: { app.kubernetes.io/name: weft-lead } }
      containers:
        - name: lead
          image: localhost/weft:0.6.0
          imagePullPolicy: IfNotPresent
          # START founds or joins the group. The init Job's ConfigMap comes last, and wins.
          envFrom:
            - configMapRef: { name: weft-lead }
            - configMapRef: { name: weft-lead-start, optional: true }
          env:
            - { name: NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # For kubectl exec: weft get clusters
            - { name: WEFT_LEAD, value: "127.0.0.1:7000" }
            - { name: WEFT_CREDENTIALS, value: /etc/weft/admin }
            - { name: HOST, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: WEFT_LEADS_OUTSIDE, value: "$(HOST):30700" }
            - name: WEFT_TLS_SAN
              value: nodes/first,weft-leads.weft-system,weft-leads.weft-system.svc,weft-leads.weft-system.svc.cluster.local,$(WEFT_LEADS_OUTSIDE)
          command:
            - weft
            - lead
            - --name=$(NAME)
            - --data=/var/lib/weft
            - --credentials=/etc/weft/leads/$(NAME)
            - --mesh=/etc/weft/leads/$(NAME)/mesh.json
            - --listen=0.0.0.0:7000
            - --health=0.0.0.0:7002
            # Its name may still lead to its last pod.
            - --advertise=$(POD):7000
            - --advertise-file=/etc/weft/lead/advertise
            - --pod-cluster=first
            - --lease=30s
            - --share=default
            - --share-only-with=first
            - $(START)
          ports:
            - { name: weft, containerPort: 7000 }
            - { name: health, containerPort: 7002 }
          # It serves on until kube-proxy sends no new connection here.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          # The disruption budget lets the next lead go only once this one is back in the group.
          readinessProbe: { httpGet: { port: health, path: /readyz }, periodSeconds: 2, timeoutSeconds: 2 }
          resources: {"requests":{"cpu":"100m","memory":"128Mi"}}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }
          volumeMounts:
            - { name: data, mountPath: /var/lib/weft }
            # No subPath: the kubelet would not bring renewed files there.
            - { name: credentials, mountPath: /etc/weft/leads, readOnly: true }
            - { name: admin, mountPath: /etc/weft/admin, readOnly: true }
            - { name: settings, mountPath: /etc/weft/lead, readOnly: true }
      volumes:
        - { name: settings, configMap: { name: weft-lead } }
        - name: credentials
          projected:
            defaultMode: 0400
            sources:
              - secret:
                  name: weft-leads
                  optional: false
                  items:
                    - { key: "weft-lead-0.tls.crt", path: "weft-lead-0/tls.crt" }
                    - { key: "weft-lead-0.tls.key", path: "weft-lead-0/tls.key" }
                    - { key: "weft-lead-0.issuer.crt", path: "weft-lead-0/issuer.crt" }
                    - { key: "weft-lead-0.issuer.key", path: "weft-lead-0/issuer.key" }
                    - { key: ca.crt, path: "weft-lead-0/ca.crt" }
                    - { key: mesh.json, path: "weft-lead-0/mesh.json" }
              # The Secret of an older install lacks it until weft-renew has renewed the lead.
              - secret: { name: weft-leads, optional: true, items: [{ key: "weft-lead-0.backup.key", path: "weft-lead-0/backup.key" }] }
              - secret:
                  name: weft-leads
                  optional: true
                  items:
                    - { key: "weft-lead-1.tls.crt", path: "weft-lead-1/tls.crt" }
                    - { key: "weft-lead-1.tls.key", path: "weft-lead-1/tls.key" }
                    - { key: "weft-lead-1.issuer.crt", path: "weft-lead-1/issuer.crt" }
                    - { key: "weft-lead-1.issuer.key", path: "weft-lead-1/issuer.key" }
                    - { key: ca.crt, path: "weft-lead-1/ca.crt" }
                    - { key: mesh.json, path: "weft-lead-1/mesh.json" }
              # The Secret of an older install lacks it until weft-renew has renewed the lead.
              - secret: { name: weft-leads, optional: true, items: [{ key: "weft-lead-1.backup.key", path: "weft-lead-1/backup.key" }] }
              - secret:
                  name: weft-leads
                  optional: true
                  items:
                    - { key: "weft-lead-2.tls.crt", path: "weft-lead-2/tls.crt" }
                    - { key: "weft-lead-2.tls.key", path: "weft-lead-2/tls.key" }
                    - { key: "weft-lead-2.issuer.crt", path: "weft-lead-2/issuer.crt" }
                    - { key: "weft-lead-2.issuer.key", path: "weft-lead-2/issuer.key" }
                    - { key: ca.crt, path: "weft-lead-2/ca.crt" }
                    - { key: mesh.json, path: "weft-lead-2/mesh.json" }
              # The Secret of an older install lacks it until weft-renew has renewed the lead.
              - secret: { name: weft-leads, optional: true, items: [{ key: "weft-lead-2.backup.key", path: "weft-lead-2/backup.key" }] }
              - secret:
                  name: weft-leads
                  optional: true
                  items:
                    - { key: "weft-lead-3.tls.crt", path: "weft-lead-3/tls.crt" }
                    - { key: "weft-lead-3.tls.key", path: "weft-lead-3/tls.key" }
                    - { key: "weft-lead-3.issuer.crt", path: "weft-lead-3/issuer.crt" }
                    - { key: "weft-lead-3.issuer.key", path: "weft-lead-3/issuer.key" }
                    - { key: ca.crt, path: "weft-lead-3/ca.crt" }
                    - { key: mesh.json, path: "weft-lead-3/mesh.json" }
              # The Secret of an older install lacks it until weft-renew has renewed the lead.
              - secret: { name: weft-leads, optional: true, items: [{ key: "weft-lead-3.backup.key", path: "weft-lead-3/backup.key" }] }
              - secret:
                  name: weft-leads
                  optional: true
                  items:
                    - { key: "weft-lead-4.tls.crt", path: "weft-lead-4/tls.crt" }
                    - { key: "weft-lead-4.tls.key", path: "weft-lead-4/tls.key" }
                    - { key: "weft-lead-4.issuer.crt", path: "weft-lead-4/issuer.crt" }
                    - { key: "weft-lead-4.issuer.key", path: "weft-lead-4/issuer.key" }
                    - { key: ca.crt, path: "weft-lead-4/ca.crt" }
                    - { key: mesh.json, path: "weft-lead-4/mesh.json" }
              # The Secret of an older install lacks it until weft-renew has renewed the lead.
              - secret: { name: weft-leads, optional: true, items: [{ key: "weft-lead-4.backup.key", path: "weft-lead-4/backup.key" }] }
        - { name: admin, secret: { secretName: weft-admin, defaultMode: 0400 } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 1Gi } }

---
# Source: weft/templates/init.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: weft-init-1-c5cbb1aeec
  namespace: weft-system
  labels: { app.kubernetes.io/name: weft-init }
spec:
  backoffLimit: 20
  template:
    metadata: { labels: { app.kubernetes.io/name: weft-init } }
    spec:
      restartPolicy: OnFailure
      serviceAccountName: weft-init
      nodeSelector: {"kubernetes.io/os":"linux"}
      containers:
        - name: init
          image: localhost/weft:0.6.0
          imagePullPolicy: IfNotPresent
          command:
            - weft
            - kubernetes
            - init
            - --prefix4=10.16.0.0/12
            - --lead=weft-lead-0
            - --lead=weft-lead-1
            - --lead=weft-lead-2
            - --cluster=first
            - --namespace=weft-system
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {}
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }

---
# Source: weft/templates/renew.yaml
apiVersion: batch/v1
kind: CronJob
metadata: { name: weft-renew, namespace: weft-system }
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 1
      # A run that cannot start must not hold up the next.
      activeDeadlineSeconds: 3600
      template:
        metadata: { labels: { app.kubernetes.io/name: weft-renew } }
        spec:
          # The pod of a failed run stays, with its log.
          restartPolicy: Never
          serviceAccountName: weft-renew
          nodeSelector: {"kubernetes.io/os":"linux"}
          containers:
            - name: renew
              image: localhost/weft:0.6.0
              imagePullPolicy: IfNotPresent
              command: [weft, kubernetes, renew, "--namespace=weft-system", "--cluster=first"]
              resources: {}
              securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, seccompProfile: { type: RuntimeDefault } }

---
# Source: weft/templates/node-label.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: weft-node-label }
spec:
  matchConstraints:
    resourceRules: [{ apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes] }]
  matchConditions:
    - name: by-weft
      expression: "['weft-agent', 'weft-leave'].exists(it, request.userInfo.username == 'system:serviceaccount:weft-system:' + it)"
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
# Source: weft/templates/node-label.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: weft-node-label }
spec: { policyName: weft-node-label, validationActions: [Deny] }
