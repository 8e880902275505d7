# A line that begins with `# --` describes the value below it. tools/chart_values.py writes these lines into the table of the
# manual. values.schema.json rejects values that are not in this file.

# -- Replaces the name of the chart in the names and selectors of all objects. It cannot be changed after the installation.
nameOverride: ""
# -- Replaces the whole name of all objects, which is otherwise made of the release and the chart.
fullnameOverride: ""
# -- Labels of all objects.
commonLabels: {}

global:
  # -- Registry of all images. It takes precedence over `image.registry` and `nats.image.registry`.
  imageRegistry: ""
  # -- Names of secrets for pulling images, in addition to `image.pullSecrets`.
  imagePullSecrets: []

image:
  # -- Registry of the image, such as `registry.example`.
  registry: ""
  # -- Repository of the image. Build the image with the Dockerfile of the project.
  repository: meshfold
  # -- Tag of the image. Empty: the appVersion of the chart. `latest` is allowed only with `dev.enabled`.
  tag: ""
  # -- Digest of the image (`sha256:...`). It takes precedence over the tag.
  digest: ""
  # -- When to pull the image: IfNotPresent, Always or Never.
  pullPolicy: IfNotPresent
  # -- Names of the secrets for pulling the image.
  pullSecrets: []

dev:
  # -- Allow settings that are only suitable for experiments: a broker without authentication, no persistence, the tag `latest`, containers that run as root, and hostPath volumes.
  enabled: false

mesh:
  # -- Name of the mesh: a-z, 0-9 and -, at most 48 characters.
  name: mesh
  # -- Restore the mesh from backups, instead of creating one. In an empty namespace, the first voter waits for its backup, and no worker starts until you remove the value. An existing mesh is not replaced: its workers keep running, but new kinds of workers do not start, and no member is retired.
  restore: false
  # -- Upgrade from Meshfold 0.4: each pod first makes a backup on its volume. Stop all pods before you set it. Without it, a voter does not start on a volume of 0.4.
  offlineUpgrade: false
  # -- Output of `meshfold voter recovery-hash`, for a new mesh. Only that recovery key can replace a stolen root key.
  recoveryKeyHash: ""
  root:
    # -- Secret with the passphrase that encrypts the root key of the mesh. The voters can read it until you delete it. Empty: an install hook generates a passphrase, in an immutable secret that the voters cannot read and that stays after `helm uninstall`.
    existingSecret: ""
    # -- Key of the passphrase in that secret.
    passphraseKey: passphrase

# -- Permissions of the nodes: the tables of `rules.toml`, or its text from `--set-file rules=rules.toml`. Workers of the kind `web` are the nodes `web-*`. Without a role, a node may only publish under its own name.
rules: {}
# -- Texts of the gateway files that roles in `rules` name, and of the files that those read, by path.
gatewayFiles: {}

# Links to other sites. `rules` defines what they carry, and a worker with the name `link` runs them.
links:
  # -- Tokens to create for other sites, by the name of the link, such as `{ships: {as: harbour, uses: 50, validFor: 30d}}`. The defaults are the name of the mesh, 1 and `1d`. Each token is stored in the secret `FULLNAME-mesh-links`.
  invite: {}
  # -- Sites to join, by name, such as `{harbour: {as: ship-7, existingSecret: harbour-link, tokenKey: token}}`. Only `existingSecret` is required. Removing an item removes its link.
  join: {}

broker:
  # -- URL of your NATS server, or several URLs separated by commas. Empty: the chart installs NATS.
  url: ""
  # -- URL at which machines outside the cluster reach NATS. `meshfold node invite` writes it into tokens, and the hook adds its host to the servers' certificate.
  externalUrl: ""
  auth:
    # -- How nodes log in to the NATS server: `mesh`, `creds`, `token`, `user`, `nkey`, or `none` (only with `dev.enabled`). For `mesh`, the server must use the accounts of the mesh. Empty: `token` if `existingSecret` is set, else `mesh`.
    method: ""
    # -- Secret with the login. Required for every method except `mesh` and `none`.
    existingSecret: ""
    # -- Key of the creds file in that secret.
    credsKey: creds
    # -- Key of the token in that secret.
    tokenKey: token
    # -- Key of the nkey seed in that secret.
    nkeyKey: nkey
    # -- Key of the user name in that secret.
    userKey: user
    # -- Key of the password in that secret.
    passwordKey: password
  tls:
    # -- With `broker.url`: a secret with the CA certificates that nodes trust, and with a client certificate if the server requires one.
    existingSecret: ""
    # -- Key of the CA certificates in that secret.
    caKey: ca.crt
    # -- Key of the client certificate in that secret. Empty: nodes send no certificate.
    certKey: ""
    # -- Key of the private key of the client certificate in that secret.
    keyKey: ""

# The NATS servers that the chart installs if `broker.url` is empty.
nats:
  # -- Number of servers: 1 or 3. After a change, new servers do not start until you have moved the store, and their log names the steps.
  replicas: 1
  tls:
    # -- Use TLS for clients and between the servers.
    enabled: true
    # -- Secret with `tls.crt`, `tls.key` and `ca.crt`, such as that of a cert-manager Certificate. Empty: a hook creates a CA once, and issues the certificate.
    existingSecret: ""
  image:
    # -- Registry of the servers' image.
    registry: docker.io
    # -- Repository of that image. The default is the official image of NATS. Another one must have `nats-server` on its PATH.
    repository: library/nats
    # -- Tag of that image: the version of nats-server. `latest` is allowed only with `dev.enabled`.
    tag: 2.15.4
    # -- Digest of that image (`sha256:...`). It takes precedence over the tag.
    digest: ""
    # -- When to pull that image: IfNotPresent, Always or Never.
    pullPolicy: IfNotPresent
    # -- Names of secrets for pulling that image, in addition to `image.pullSecrets`.
    pullSecrets: []
  # -- Size of each server's volume, for durable routes. The other settings of the volume are those of the voters.
  storageSize: 8Gi
  # -- How often a server syncs durable routes to disk: a duration, or `always`, which syncs before each acknowledgement.
  syncInterval: always
  # -- Resource requests and limits of each server.
  resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 1Gi}}
  # -- Additional lines of the servers' configuration.
  extraConfig: ""
  # -- Affinity of the servers. Unless it has a `podAntiAffinity`, the chart adds one according to `voters.antiAffinity`.
  affinity: {}
  # -- Topology spread constraints of the servers. Empty: they prefer different zones.
  topologySpreadConstraints: []
  # -- Node selector of the servers. Empty: the same as for the voters.
  nodeSelector: {}
  # -- Tolerations of the servers. Empty: the same as for the voters.
  tolerations: []
  # -- Priority class of the servers. Empty: the same as for the voters.
  priorityClassName: ""
  # -- Annotations of the servers' pods.
  podAnnotations: {}
  # -- Labels of the servers' pods.
  podLabels: {}
  service:
    # -- Type of the service for clients: ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    # -- Annotations of that service.
    annotations: {}

# The voters, which replicate the control log with Raft.
voters:
  # -- Number of voters: 1, 3, 5 or 7. With 3 or more, and three NATS servers, the mesh survives the loss of any pod, Kubernetes node or volume.
  replicas: 1
  # -- App that the voters run: `sampler` or `reader`. Run your own apps as workers, because an app on a voter could read every key of the mesh.
  app: ""
  # -- Routes that the voters read from the mesh.
  read: []
  persistence:
    # -- Store keys, identity and control log, and the data of NATS, on volumes. It can be disabled only with `dev.enabled`.
    enabled: true
    # -- Storage class of the volumes. Empty: the default of the cluster.
    storageClass: ""
    # -- Size of each volume.
    size: 1Gi
    # -- Access modes of the volumes.
    accessModes: [ReadWriteOnce]
  # -- Resource requests and limits of each voter. The default suits about 2,000 devices. For 10,000, request one CPU and 2Gi. These figures are computed from 200 real devices, with 100 kB each, and 10,000 simulated ones.
  resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 512Mi}}
  # -- Whether voters must (`hard`) or should (`soft`) run on different Kubernetes nodes. It applies to the NATS servers, too.
  antiAffinity: soft
  # -- Affinity of the voters. Unless it has a `podAntiAffinity`, the chart adds one according to `antiAffinity`.
  affinity: {}
  # -- Topology spread constraints of the voters. Empty: they prefer different zones.
  topologySpreadConstraints: []
  # -- Node selector of the voters.
  nodeSelector: {}
  # -- Tolerations of the voters.
  tolerations: []
  # -- Priority class of the voters.
  priorityClassName: ""
  # -- Annotations of the voters' pods.
  podAnnotations: {}
  # -- Labels of the voters' pods.
  podLabels: {}

# -- Kinds of workers: nodes that run apps. Each item has a `name`, and any values of `workerDefaults`.
workers: []

# Defaults for every kind of worker. An item in `workers` can override them.
workerDefaults:
  # -- Number of workers if autoscaling is disabled.
  replicas: 2
  # -- App that the workers run: `sampler`, `reader`, `api`, or `package.module:function`.
  app: reader
  # -- Command that runs instead of `app`, such as `[uvicorn, "web:app", --host, 0.0.0.0]`. One of its processes must open a node, which responds to the probes.
  command: []
  # -- Routes that the workers read from the mesh.
  read: []
  persistence:
    # -- Keep the identity, checkpoints and outboxes of each worker on a volume, in a StatefulSet. Otherwise the workers are a Deployment with temporary folders, and their durable consumers need `failover=True`.
    enabled: true
    # -- Storage class of the volumes. Empty: the default of the cluster.
    storageClass: ""
    # -- Size of each volume.
    size: 2Gi
    # -- Access modes of the volumes.
    accessModes: [ReadWriteOnce]
    # -- Whether to `Retain` or `Delete` the volume claims when the workers are scaled down, and when they are removed. A member is retired when its claim is deleted.
    retentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  api:
    # -- With the app `api`: a secret of the type kubernetes.io/tls, with the certificate of the HTTP API. The API listens on port 8090, and gets a service.
    tlsSecret: ""
    # -- Serve the HTTP API without TLS, as behind an ingress that terminates it.
    insecure: false
  gateway:
    # -- Files of a gateway, by name: `gateway.toml` and the files that it reads. If set, this kind of worker runs as a single pod with a volume, and `app`, `replicas`, `persistence.enabled`, `updateStrategy` and `autoscaling` do not apply.
    files: {}
    # -- Connections that the gateway file can name, as in the tables `[connections.NAME]` of meshfold.toml. A change replaces the pod.
    connections: {}
    # -- Resources of templates, and the directories of a file of the rules: lists for `connect`, `listen`, `http`, `devices`, `files` and `secrets`, as in the table `[allow]` of meshfold.toml.
    allow: {}
    # -- Secret whose entries the connections and `gateway.toml` can reference as /etc/meshfold/secrets/KEY.
    existingSecret: ""
  # -- Values that replace those of `image`, for an image with your app.
  image: {}
  # -- Environment variables of the workers.
  env: []
  # -- Update strategy of the StatefulSet or the Deployment.
  updateStrategy: {}
  # -- Affinity of the workers.
  affinity: {}
  # -- Topology spread constraints of the workers. Empty: they prefer different Kubernetes nodes.
  topologySpreadConstraints: []
  service:
    # -- Ports of a service for the app, such as `[{name: web, port: 80, targetPort: 8000}]`. Empty: there is no service.
    ports: []
    # -- Type of that service: ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    # -- Annotations of that service.
    annotations: {}
  # -- Resource requests and limits of each worker.
  resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 512Mi}}
  autoscaling:
    # -- Scale the workers with a HorizontalPodAutoscaler.
    enabled: false
    # -- Smallest number of workers.
    minReplicas: 2
    # -- Largest number of workers.
    maxReplicas: 10
    # -- Target CPU usage, in percent of the request.
    targetCPUUtilizationPercentage: 75
    # -- Metrics of the HorizontalPodAutoscaler that replace the CPU target, such as the lag of a consumer.
    metrics: []
  # -- Node selector of the workers.
  nodeSelector: {}
  # -- Tolerations of the workers.
  tolerations: []
  # -- Priority class of the workers.
  priorityClassName: ""
  # -- Annotations of the workers' pods.
  podAnnotations: {}
  # -- Labels of the workers' pods.
  podLabels: {}

# -- Settings of every node: the table `[node]` of meshfold.toml. `meshfold node schema` prints all settings.
config: {log_level: info, log_format: json}

health:
  # -- Port for health checks and metrics.
  port: 8080

probes:
  # -- Startup probe. It succeeds when the process responds. A node that waits for NATS is alive, but not ready.
  startup: {periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 90}
  # -- Readiness probe. A node is ready when its grants are loaded and its bridges can transfer events. It does not have to be the leader.
  readiness: {periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 3}
  # -- Liveness probe. A node is alive while its event loop responds.
  liveness: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}

# -- How long running application code may continue when a pod stops, in seconds. The pod's grace period is 30 s longer.
shutdownTimeoutSeconds: 30

# -- Security context of the pods. The defaults comply with the restricted Pod Security Standard.
podSecurityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
# -- Security context of every container.
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}

serviceAccount:
  # -- Create a service account. Nodes get no API token. Voters have a second account, with `-voters` appended, for their controller.
  create: true
  # -- Name of the service account. Empty: the name of the release.
  name: ""
  # -- Annotations of the service account.
  annotations: {}

podDisruptionBudget:
  # -- Allow only one voter, one NATS server and one worker of each kind to be evicted at a time, so that draining nodes does not stop a majority of the voters.
  enabled: true

networkPolicy:
  # -- Allow incoming connections to nodes only at the health port and the ports of workers' services. The health port accepts them only from the peers in `ingressFrom`.
  enabled: true
  # -- Peers that can connect to the health port, in addition to the voters. Empty: all pods of the namespace.
  ingressFrom: []
  # -- Allow outgoing connections of nodes and NATS servers only to DNS, the voters' health port, the installed NATS servers and the peers in `egressTo`.
  restrictEgress: false
  # -- Egress rules for `restrictEgress`. Add the Kubernetes API server, and your own NATS server.
  egressTo: []

metrics:
  alerts:
    # -- Create a PrometheusRule with the alerts. The cluster must have the CRD of the Prometheus Operator.
    enabled: false
    # -- Labels by which Prometheus selects the rule.
    labels: {}
  dashboard:
    # -- Create a ConfigMap with the Grafana dashboard.
    enabled: false
    # -- Labels by which Grafana finds the ConfigMap.
    labels: {grafana_dashboard: "1"}
  serviceMonitor:
    # -- Create a ServiceMonitor. The cluster must have the CRD of the Prometheus Operator.
    enabled: false
    # -- Labels by which Prometheus selects the ServiceMonitor.
    labels: {}
    # -- Interval between scrapes.
    interval: 30s
    # -- Timeout of a scrape.
    scrapeTimeout: 10s

otel:
  # -- OTLP endpoint for spans, such as `http://collector:4318`. Empty: spans are not exported.
  endpoint: ""
  # -- OTLP protocol: `http/protobuf` or `grpc`.
  protocol: http/protobuf
  # -- Trace sampler, such as `parentbased_traceidratio`. Empty: the default of the node.
  sampler: ""
  # -- Argument of the sampler, such as `0.01`.
  samplerArg: ""
  # -- Secret with the OTLP headers, under the key `headers`.
  headersSecret: ""
  # -- URL of Jaeger. `meshfold why` then prints links to traces.
  jaegerUrl: ""

# -- Additional environment variables of every node. Use `valueFrom` for secrets.
extraEnv: []
# -- Additional sources of environment variables.
extraEnvFrom: []
# -- Additional volumes. hostPath is allowed only with `dev.enabled`.
extraVolumes: []
# -- Mounts of the additional volumes in every node.
extraVolumeMounts: []
# -- Additional containers in the pods of voters and workers.
extraContainers: []
# -- Additional init containers in the pods of voters and workers.
extraInitContainers: []
# -- Additional Kubernetes objects. Each one is a map, or a string that is rendered as a template.
extraObjects: []
