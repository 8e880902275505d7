{{- if not .Values.broker.url }}
{{- $component := list $ "nats" }}
{{- $full := include "meshfold.fullname" . }}
{{- $nats := deepCopy .Values.nats }}
{{- $mode := ternary "cluster" "single" (gt (int $nats.replicas) 1) }}
{{- range list "nodeSelector" "tolerations" "priorityClassName" }}
{{- $_ := set $nats . (get $nats . | default (get $.Values.voters .)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "meshfold.metadata" $component | nindent 2 }}
data:
  # A pod keeps the mode that its init container has checked, also if its server restarts after nats.replicas has changed.
  {{- range list "single" "cluster" }}
  {{ . }}.conf: {{ include "meshfold.natsConfig" (list $ .) | quote }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "meshfold.metadata" $component | nindent 2 }}
  annotations: {{ toJson .Values.nats.service.annotations }}
spec:
  type: {{ .Values.nats.service.type }}
  selector: {{- include "meshfold.componentSelector" $component | nindent 4 }}
  ports: [{name: nats, port: 4222, targetPort: nats, protocol: TCP}]
---
# The servers find each other by these names, also before they are ready.
apiVersion: v1
kind: Service
metadata: {{- include "meshfold.metadata" (list $ "nats-peers") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "meshfold.componentSelector" $component | nindent 4 }}
  ports: [{name: cluster, port: 6222, protocol: TCP}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "meshfold.metadata" $component | nindent 2 }}
spec:
  replicas: {{ $nats.replicas }}
  serviceName: "{{ $full }}-nats-peers"
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "meshfold.componentSelector" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "meshfold.labels" . | nindent 8 }}
        app.kubernetes.io/component: nats
        {{- with $nats.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: nats
        checksum/config: {{ include "meshfold.natsConfig" (list $ $mode) | sha256sum }}
        {{- with $nats.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "meshfold.podBasics" (list $ $nats) | nindent 6 }}
      {{- include "meshfold.spread" (list $ "nats" $nats) | nindent 6 }}
      # The container `reload` sends a signal to the server.
      shareProcessNamespace: true
      initContainers:
        {{- include "meshfold.upgradeContainer" (list $ "/var/lib/meshfold") | nindent 8 }}
        {{- include "meshfold.helperContainer" (list $ "check-store") | nindent 8 }}
          args: [/var/lib/meshfold, {{ quote $nats.replicas }}]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          volumeMounts:
            - {name: state, mountPath: /var/lib/meshfold, readOnly: true}
      containers:
        - name: nats
          {{- include "meshfold.natsImage" . | nindent 10 }}
          # The official image has no other program, not even a shell. Each of its variants has nats-server on the PATH.
          # All settings are in the file, because a reload ignores options such as --name.
          command: [nats-server, --config, /etc/nats/nats-server.conf]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: ROUTE_PASSWORD
              valueFrom: {secretKeyRef: {name: "{{ $full }}-mesh", key: route-password}}
            {{- range until 3 }}
            - name: ROUTE_{{ . }}
              value: '"nats://route:$(ROUTE_PASSWORD)@{{ $full }}-nats-{{ . }}.{{ $full }}-nats-peers:6222"'
            {{- end }}
          ports:
            - {name: nats, containerPort: 4222, protocol: TCP}
            - {name: monitor, containerPort: 8222, protocol: TCP}
          # A rolling update continues when the streams of this server have caught up.
          startupProbe: {httpGet: {path: /healthz, port: monitor}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 300}
          readinessProbe: {httpGet: {path: "/healthz?js-server-only=true", port: monitor}, periodSeconds: 5, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: "/healthz?js-enabled-only=true", port: monitor}, periodSeconds: 30, timeoutSeconds: 5}
          lifecycle:
            # In lame duck mode, the server asks its clients to move to another one. It exits when they have left.
            preStop: {exec: {command: [nats-server, --signal, ldm=/run/nats/pid]}}
          resources: {{- toYaml .Values.nats.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/nats, readOnly: true}
            - {name: state, mountPath: /var/lib/meshfold}
            - {name: pid, mountPath: /run/nats}
        {{- if $nats.tls.enabled }}
        {{- include "meshfold.helperContainer" (list $ "reload") | nindent 8 }}
          args: [/etc/nats, /run/nats/pid, "4222"]
          volumeMounts:
            - {name: config, mountPath: /etc/nats, readOnly: true}
            - {name: pid, mountPath: /run/nats, readOnly: true}
        {{- end }}
      volumes:
        # The pod starts when the first voter has created the mesh and published its accounts.
        - name: config
          projected:
            sources:
              - configMap: {name: "{{ $full }}-nats", items: [{key: {{ $mode }}.conf, path: nats-server.conf}]}
              - secret: {name: "{{ $full }}-mesh", items: [{key: accounts.conf, path: accounts.conf}]}
              {{- with include "meshfold.natsTlsSecret" . }}
              - secret:
                  name: {{ quote . }}
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}, {key: ca.crt, path: ca.crt}]
              {{- end }}
        - name: pid
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- include "meshfold.stateVolume" (list .Values.voters.persistence .Values.nats.storageSize) }}
{{- include "meshfold.disruptionBudget" $component }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "meshfold.metadata" $component | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "meshfold.componentSelector" $component | nindent 6 }}
  {{- if .Values.networkPolicy.restrictEgress }}
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    - to:
        - podSelector:
            matchLabels: {{- include "meshfold.componentSelector" $component | nindent 14 }}
    {{- with .Values.networkPolicy.egressTo }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- else }}
  policyTypes: [Ingress]
  {{- end }}
  ingress:
    - ports: [{port: nats, protocol: TCP}]
    - from:
        - podSelector:
            matchLabels: {{- include "meshfold.componentSelector" $component | nindent 14 }}
{{- end }}
{{- end }}
