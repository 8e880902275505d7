# Values for the official NATS chart, as the broker of a release of Meshfold with the name `demo` in the same namespace.
# For another name, replace `demo-meshfold-mesh`. See docs/operate/kubernetes.md.
fullnameOverride: nats

config:
  merge:
    $include: accounts.conf
    # The login of a node contains its permissions, so it is long.
    max_control_line: 65536
    max_payload: 1048576
    authorization: {timeout: 40}
  jetstream:
    enabled: true
    merge: {sync_interval: always}
  cluster:
    enabled: true
    replicas: 3
    merge:
      ping_interval: 2s
      ping_max: 3
      # `routeURLs` would write the password into a ConfigMap.
      authorization: {user: route, password: << $CLUSTER_PASSWORD >>}
      routes: [<< $ROUTE_0 >>, << $ROUTE_1 >>, << $ROUTE_2 >>]

container:
  image: {tag: 2.15.4}
  env:
    CLUSTER_PASSWORD:
      valueFrom: {secretKeyRef: {name: demo-meshfold-mesh, key: route-password}}
    ROUTE_0: '"nats://route:$(CLUSTER_PASSWORD)@nats-0.nats-headless:6222"'
    ROUTE_1: '"nats://route:$(CLUSTER_PASSWORD)@nats-1.nats-headless:6222"'
    ROUTE_2: '"nats://route:$(CLUSTER_PASSWORD)@nats-2.nats-headless:6222"'
  resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 1Gi}}
  merge:
    securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}

podTemplate:
  topologySpreadConstraints:
    kubernetes.io/hostname: {maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  merge:
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
  # Puts the accounts beside the configuration. The pods start when the first voter has published them.
  patch:
    - {op: test, path: /spec/volumes/0/name, value: config}
    - op: replace
      path: /spec/volumes/0
      value:
        name: config
        projected:
          sources:
            - configMap: {name: nats-config}
            - secret: {name: demo-meshfold-mesh, items: [{key: accounts.conf, path: accounts.conf}]}

# The voters send changes of the accounts to running servers.
reloader: {enabled: false}
# It has no login for the mesh.
natsBox: {enabled: false}
