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
