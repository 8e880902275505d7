{{- range $workers := include "meshfold.workers" . | fromJsonArray }}
{{- $component := list $ .name }}
{{- $kind := ternary "StatefulSet" "Deployment" .persistence.enabled }}
---
apiVersion: apps/v1
kind: {{ $kind }}
metadata: {{- include "meshfold.metadata" $component | nindent 2 }}
spec:
  {{- if not .autoscaling.enabled }}
  replicas: {{ .replicas }}
  {{- end }}
  {{- if .persistence.enabled }}
  serviceName: "{{ include "meshfold.fullname" $ }}-{{ .name }}"
  # Otherwise a pod that never becomes ready would block scaling, and the rollback that replaces it.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {{ toJson .persistence.retentionPolicy }}
  updateStrategy: {{ toJson .updateStrategy }}
  {{- else }}
  strategy: {{ toJson .updateStrategy }}
  {{- end }}
  selector:
    matchLabels: {{- include "meshfold.componentSelector" $component | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "meshfold.labels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ .name | quote }}
        meshfold/node: "true"
        {{- with .podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations: {{- include "meshfold.podAnnotations" (list $ .) | nindent 8 }}
    spec:
      {{- include "meshfold.podBasics" (list $ .) | nindent 6 }}
      serviceAccountName: "{{ include "meshfold.serviceAccount" $ }}"
      affinity: {{ toJson .affinity }}
      topologySpreadConstraints:
        {{- with .topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "meshfold.componentSelector" $component | nindent 14 }}
        {{- end }}
      initContainers:
        {{- include "meshfold.upgradeContainer" (list $ "/var/lib/meshfold/node") | nindent 8 }}
        {{- include "meshfold.joinContainer" $ | nindent 8 }}
        {{- with $.Values.extraInitContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      containers: {{- include "meshfold.container" (list $ .) | nindent 8 }}
      volumes:
        {{- include "meshfold.volumes" $ | nindent 8 }}
        # The pod starts when the controller has created this token. Only the container `join` mounts it.
        - name: join
          secret:
            secretName: "{{ include "meshfold.fullname" $ }}-mesh"
            items: [{key: "token.{{ .name }}", path: token}]
            defaultMode: 0440
        {{- with .api.tlsSecret }}
        - name: api-tls
          secret: {secretName: {{ . | quote }}, defaultMode: 0440}
        {{- end }}
        {{- with .gateway.existingSecret }}
        - name: gateway-secrets
          secret: {secretName: {{ . | quote }}, defaultMode: 0440}
        {{- end }}
        {{- if .gateway.files }}
        - name: gateway
          configMap: {name: "{{ include "meshfold.fullname" $ }}-{{ .name }}"}
        {{- end }}
        {{- include "meshfold.stateVolume" (list .persistence .persistence.size) }}
{{- with .gateway.files }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "meshfold.metadata" $component | nindent 2 }}
data: {{ toJson . }}
{{- end }}
{{- include "meshfold.disruptionBudget" $component }}
{{- if .autoscaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {{- include "meshfold.metadata" $component | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: {{ $kind }}, name: "{{ include "meshfold.fullname" $ }}-{{ .name }}"}
  minReplicas: {{ .autoscaling.minReplicas }}
  maxReplicas: {{ .autoscaling.maxReplicas }}
  {{- if .autoscaling.metrics }}
  metrics: {{ toJson .autoscaling.metrics }}
  {{- else }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ .autoscaling.targetCPUUtilizationPercentage }}}
  {{- end }}
{{- end }}
{{- if .service.ports }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "meshfold.metadata" $component | nindent 2 }}
  annotations: {{ toJson .service.annotations }}
spec:
  type: {{ .service.type }}
  selector: {{- include "meshfold.componentSelector" $component | nindent 4 }}
  ports: {{ toJson .service.ports }}
{{- if $.Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "meshfold.metadata" $component | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "meshfold.componentSelector" $component | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        {{- range .service.ports }}
        - {port: {{ default .port .targetPort }}, protocol: {{ default "TCP" .protocol }}}
        {{- end }}
{{- end }}
{{- end }}
{{- end }}
