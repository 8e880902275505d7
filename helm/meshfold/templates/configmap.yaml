apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ include "meshfold.fullname" . }}-config"
  labels: {{- include "meshfold.labels" . | nindent 4 }}
data:
  meshfold.toml: |
    {{- toToml (dict "node" .Values.config) | nindent 4 }}
