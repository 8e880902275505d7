{{/* Environment variables of every node. Argument: (list $ component). */}}
{{- define "meshfold.env" -}}
{{- $ := index . 0 -}}
{{- $part := index . 1 -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: MESHFOLD_STATE_DIR
  value: /var/lib/meshfold/node
{{- if and $part.name (not (dig "persistence" "enabled" true $part)) }}
- name: MESHFOLD_TEMPORARY_STATE
  value: "true"
{{- end }}
- name: MESHFOLD_JOIN_TOKEN_FILE
  value: /etc/meshfold/join/token
- name: MESHFOLD_CONFIG
  value: /etc/meshfold/meshfold.toml
- name: MESHFOLD_NATS
  value: {{ include "meshfold.brokerUrl" $ | quote }}
- name: MESHFOLD_SHUTDOWN_TIMEOUT
  value: {{ printf "%ds" (int $.Values.shutdownTimeoutSeconds) | quote }}
- name: MESHFOLD_HEALTH_LISTEN
  value: {{ printf "0.0.0.0:%d" (int $.Values.health.port) | quote }}
{{- with $part.app }}
- name: MESHFOLD_APP
  value: {{ . | quote }}
{{- end }}
{{- with $part.read }}
- name: MESHFOLD_READ
  value: {{ join "," . | quote }}
{{- end }}
{{- with $part.gateway }}
{{- range $effect, $targets := .allow }}
- name: MESHFOLD_ALLOW_{{ upper $effect }}
  value: {{ join "," $targets | quote }}
{{- end }}
{{- with .connections }}
- name: MESHFOLD_CONNECTIONS
  {{- /* Kubernetes reduces $$ to $. */}}
  value: {{ toJson . | replace "$$" "$$$$" | quote }}
{{- end }}
{{- end }}
{{- with $.Values.broker.externalUrl }}
- name: MESHFOLD_INVITE_NATS
  value: {{ . | quote }}
{{- end }}
{{- with $.Values.otel.jaegerUrl }}
- name: MESHFOLD_JAEGER
  value: {{ . | quote }}
{{- end }}
{{- $auth := $.Values.broker.auth }}
{{- $method := include "meshfold.authMethod" $ }}
{{- if eq $method "creds" }}
- name: MESHFOLD_CREDS
  value: /etc/meshfold/broker/{{ $auth.credsKey }}
{{- else if eq $method "nkey" }}
- name: MESHFOLD_NKEY
  value: /etc/meshfold/broker/{{ $auth.nkeyKey }}
{{- else if eq $method "token" }}
- name: MESHFOLD_TOKEN_FILE
  value: /etc/meshfold/broker/{{ $auth.tokenKey }}
{{- else if eq $method "user" }}
- name: NATS_USER
  valueFrom: {secretKeyRef: {name: {{ $auth.existingSecret | quote }}, key: {{ $auth.userKey | quote }}}}
- name: MESHFOLD_PASSWORD_FILE
  value: /etc/meshfold/broker/{{ $auth.passwordKey }}
{{- end }}
{{- if include "meshfold.natsTlsSecret" $ }}
- name: MESHFOLD_CA
  value: /etc/meshfold/tls/ca.crt
{{- end }}
{{- with $.Values.broker.tls }}
{{- if .existingSecret }}
- name: MESHFOLD_CA
  value: /etc/meshfold/tls/{{ .caKey }}
{{- if .certKey }}
- name: MESHFOLD_CERT
  value: /etc/meshfold/tls/{{ .certKey }}
- name: MESHFOLD_KEY
  value: /etc/meshfold/tls/{{ .keyKey }}
{{- end }}
{{- end }}
{{- end }}
{{- with $.Values.otel }}
{{- if .endpoint }}
- name: OTEL_EXPORTER_OTLP_ENDPOINT
  value: {{ .endpoint | quote }}
- name: OTEL_EXPORTER_OTLP_PROTOCOL
  value: {{ .protocol | quote }}
- name: OTEL_SERVICE_NAME
  value: "{{ include "meshfold.fullname" $ }}-{{ default "voters" $part.name }}"
- name: OTEL_RESOURCE_ATTRIBUTES
  value: k8s.pod.name=$(POD_NAME),k8s.namespace.name={{ $.Release.Namespace }}
{{- with .sampler }}
- name: OTEL_TRACES_SAMPLER
  value: {{ . | quote }}
{{- end }}
{{- with .samplerArg }}
- name: OTEL_TRACES_SAMPLER_ARG
  value: {{ . | quote }}
{{- end }}
{{- with .headersSecret }}
- name: OTEL_EXPORTER_OTLP_HEADERS
  valueFrom: {secretKeyRef: {name: {{ . | quote }}, key: headers}}
{{- end }}
{{- end }}
{{- end }}
{{- with concat $.Values.extraEnv (default list $part.env) }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Volume mounts of every node. The join token is not among them. Argument: $. */}}
{{- define "meshfold.mounts" -}}
- {name: state, mountPath: /var/lib/meshfold}
- {name: tmp, mountPath: /tmp}
- {name: config, mountPath: /etc/meshfold/meshfold.toml, subPath: meshfold.toml, readOnly: true}
{{- if not (has (include "meshfold.authMethod" .) (list "mesh" "none")) }}
- {name: broker, mountPath: /etc/meshfold/broker, readOnly: true}
{{- end }}
{{- if or .Values.broker.tls.existingSecret (include "meshfold.natsTlsSecret" .) }}
- {name: broker-tls, mountPath: /etc/meshfold/tls, readOnly: true}
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Volumes of every node, except those for its state and its join token. Argument: $. */}}
{{- define "meshfold.volumes" -}}
- name: tmp
  emptyDir: {sizeLimit: 64Mi}
- name: config
  configMap: {name: "{{ include "meshfold.fullname" . }}-config"}
{{- if not (has (include "meshfold.authMethod" .) (list "mesh" "none")) }}
- name: broker
  secret: {secretName: {{ .Values.broker.auth.existingSecret | quote }}, defaultMode: 0440}
{{- end }}
{{- with .Values.broker.tls.existingSecret }}
- name: broker-tls
  secret: {secretName: {{ . | quote }}, defaultMode: 0440}
{{- end }}
{{- with include "meshfold.natsTlsSecret" . }}
- name: broker-tls
  secret: {secretName: {{ . | quote }}, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The token of a pod for the Kubernetes API. */}}
{{- define "meshfold.apiVolume" -}}
- name: api
  projected:
    sources:
      - serviceAccountToken: {path: token}
      - configMap: {name: kube-root-ca.crt}
      - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end -}}

{{/* The container of a node. Argument: (list $ component). */}}
{{- define "meshfold.container" -}}
{{- $ := index . 0 -}}
{{- $part := index . 1 -}}
- name: node
  {{- include "meshfold.image" . | nindent 2 }}
  {{- with $part.command }}
  command: {{ toJson . }}
  {{- else }}
  args: [node, run]
  {{- end }}
  env:
    {{- include "meshfold.env" (list $ $part) | nindent 4 }}
  {{- with $.Values.extraEnvFrom }}
  envFrom: {{- toYaml . | nindent 4 }}
  {{- end }}
  ports:
    - {name: http, containerPort: {{ $.Values.health.port }}, protocol: TCP}
  startupProbe:
    httpGet: {path: /livez, port: http}
    {{- toYaml $.Values.probes.startup | nindent 4 }}
  readinessProbe:
    httpGet: {path: /readyz, port: http}
    {{- toYaml $.Values.probes.readiness | nindent 4 }}
  livenessProbe:
    httpGet: {path: /livez, port: http}
    {{- toYaml $.Values.probes.liveness | nindent 4 }}
  resources: {{- toYaml $part.resources | nindent 4 }}
  securityContext: {{- toYaml $.Values.securityContext | nindent 4 }}
  volumeMounts:
    {{- include "meshfold.mounts" $ | nindent 4 }}
    {{- with $part.gateway }}
    {{- if .files }}
    - {name: gateway, mountPath: /etc/meshfold/gateway, readOnly: true}
    {{- end }}
    {{- if .existingSecret }}
    - {name: gateway-secrets, mountPath: /etc/meshfold/secrets, readOnly: true}
    {{- end }}
    {{- end }}
    {{- if dig "api" "tlsSecret" "" $part }}
    - {name: api-tls, mountPath: /etc/meshfold/api, readOnly: true}
    {{- end }}
    {{- /* A voter joins by itself, and runs no app of the user. Only workers have a name. */}}
    {{- if not $part.name }}
    - {name: join, mountPath: /etc/meshfold/join}
    {{- end }}
{{- with $.Values.extraContainers }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The first fields of a container that runs meshfold_ops.deploy.kubernetes. Argument: (list $ role). */}}
{{- define "meshfold.helperContainer" -}}
{{- $ := index . 0 -}}
- name: {{ index . 1 }}
  {{- include "meshfold.image" (list $ dict) | nindent 2 }}
  # -I: never import from a volume, to which other containers can write.
  command: [env, --block-signal=TERM, python, -I, -m, meshfold_ops.deploy.kubernetes, {{ index . 1 }}]
  workingDir: /
  terminationMessagePolicy: FallbackToLogsOnError
  resources: {requests: {cpu: {{ ternary "10m" "100m" (eq (index . 1) "reload") }}, memory: 64Mi}, limits: {memory: 512Mi}}
  securityContext: {{- toYaml $.Values.securityContext | nindent 4 }}
{{- end -}}

{{/* Backs up and upgrades the volume of a pod from 0.4. It is the first init container. Argument: (list $ folder). */}}
{{- define "meshfold.upgradeContainer" -}}
{{- if (index . 0).Values.mesh.offlineUpgrade -}}
{{ include "meshfold.helperContainer" (list (index . 0) "upgrade") }}
  args: [{{ index . 1 }}]
  volumeMounts:
    - {name: state, mountPath: /var/lib/meshfold}
{{- end -}}
{{- end -}}

{{/* Joins the mesh before a worker starts. It alone gets the token, so it runs the common image and none of the app's code. Argument: $. */}}
{{- define "meshfold.joinContainer" -}}
{{ include "meshfold.helperContainer" (list $ "join") }}
  env: {{- include "meshfold.env" (list $ dict) | nindent 4 }}
  {{- with $.Values.extraEnvFrom }}
  envFrom: {{- toYaml . | nindent 4 }}
  {{- end }}
  volumeMounts:
    {{- include "meshfold.mounts" $ | nindent 4 }}
    - {name: join, mountPath: /etc/meshfold/join, readOnly: true}
{{- end -}}

{{/* A container of the controller. The other containers of the pod have no API token. Argument: (list $ role). */}}
{{- define "meshfold.controllerContainer" -}}
{{- $ := index . 0 -}}
{{ include "meshfold.helperContainer" . }}
  args: ["{{ include "meshfold.fullname" $ }}-mesh"]
  env: {{- include "meshfold.env" (list $ dict) | nindent 4 }}
  volumeMounts:
    {{- include "meshfold.mounts" $ | nindent 4 }}
    - {name: join, mountPath: /etc/meshfold/join}
    - {name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end -}}

{{/* The settings that all pods share. Argument: (list $ component). */}}
{{- define "meshfold.podBasics" -}}
{{- $ := index . 0 -}}
{{- $part := index . 1 -}}
automountServiceAccountToken: false
# Kubernetes would add a variable for each service, and a node could mistake them for its settings.
enableServiceLinks: false
{{- /* NATS needs 40 s for its lame duck mode, and then closes its store. Only its values have a syncInterval. */}}
terminationGracePeriodSeconds: {{ max (add $.Values.shutdownTimeoutSeconds 30) (ternary 60 0 (hasKey $part "syncInterval")) }}
securityContext: {{- toYaml $.Values.podSecurityContext | nindent 2 }}
{{- with concat $.Values.global.imagePullSecrets $.Values.image.pullSecrets (dig "image" "pullSecrets" list $part) }}
imagePullSecrets:
  {{- range . }}
  - {{ kindIs "map" . | ternary . (dict "name" .) | toJson }}
  {{- end }}
{{- end }}
{{- with $part.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- with $part.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $part.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Annotations of every pod: those of the component, and a checksum that restarts the pods when the configuration changes. */}}
{{- define "meshfold.podAnnotations" -}}
{{- $ := index . 0 -}}
kubectl.kubernetes.io/default-container: node
checksum/config: {{ toToml (dict "node" $.Values.config) | sha256sum }}
{{- with (index . 1).podAnnotations }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* Keeps the pods of voters or NATS servers on different Kubernetes nodes and zones. Argument: (list $ name component). */}}
{{- define "meshfold.spread" -}}
{{- $part := index . 2 -}}
{{- $pods := dict "matchLabels" (include "meshfold.componentSelector" . | fromYaml) -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $pods -}}
affinity:
  {{- with $part.affinity }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  {{- if not (hasKey $part.affinity "podAntiAffinity") }}
  podAntiAffinity:
    {{- if eq (index . 0).Values.voters.antiAffinity "hard" }}
    requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
    {{- end }}
  {{- end }}
topologySpreadConstraints:
  {{- with $part.topologySpreadConstraints }}
  {{- toYaml . | nindent 2 }}
  {{- else }}
  - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {{ toJson $pods }}}
  {{- end }}
{{- end -}}

{{/* The volume `state` of a pod. It follows the list of the pod's other volumes. Argument: (list persistence size). */}}
{{- define "meshfold.stateVolume" -}}
{{- $persistence := index . 0 -}}
{{- if $persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: {{- toYaml $persistence.accessModes | nindent 10 }}
        {{- with $persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources: {requests: {storage: {{ index . 1 | quote }}}}
{{- else }}
        - {name: state, emptyDir: {}}
{{- end }}
{{- end -}}
