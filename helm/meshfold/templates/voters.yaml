{{- $voters := .Values.voters -}}
{{- $name := include "meshfold.votersName" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "{{ $name }}"
  labels:
    {{- include "meshfold.labels" . | nindent 4 }}
    app.kubernetes.io/component: voters
spec:
  replicas: {{ $voters.replicas }}
  serviceName: "{{ $name }}"
  # Start all pods at once, because the first ones are not ready before a majority runs.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels:
      {{- include "meshfold.selector" . | nindent 6 }}
      app.kubernetes.io/component: voters
  template:
    metadata:
      labels:
        {{- include "meshfold.labels" . | nindent 8 }}
        app.kubernetes.io/component: voters
        meshfold/node: "true"
        {{- with $voters.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations: {{- include "meshfold.podAnnotations" (list $ $voters) | nindent 8 }}
    spec:
      {{- include "meshfold.podBasics" (list $ $voters) | nindent 6 }}
      {{- include "meshfold.spread" (list $ "voters" $voters) | nindent 6 }}
      serviceAccountName: "{{ $name }}"
      initContainers:
        {{- include "meshfold.upgradeContainer" (list $ "/var/lib/meshfold/node") | nindent 8 }}
        {{- include "meshfold.controllerContainer" (list $ "prepare") | nindent 8 }}
        {{- with .Values.extraInitContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      containers:
        {{- include "meshfold.container" (list $ $voters) | nindent 8 }}
        {{- include "meshfold.controllerContainer" (list $ "control") | nindent 8 }}
      volumes:
        {{- include "meshfold.volumes" . | nindent 8 }}
        - name: join
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        {{- include "meshfold.apiVolume" . | nindent 8 }}
        {{- include "meshfold.stateVolume" (list $voters.persistence $voters.persistence.size) }}
{{- include "meshfold.disruptionBudget" (list $ "voters") }}
