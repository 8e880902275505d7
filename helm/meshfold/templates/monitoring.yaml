{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: "{{ include "meshfold.fullname" $ }}"
  labels:
    {{- include "meshfold.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "meshfold.selector" $ | nindent 6 }}
      app.kubernetes.io/component: metrics
  endpoints:
    - port: http
      path: /metrics
      interval: {{ .interval }}
      scrapeTimeout: {{ .scrapeTimeout }}
{{- end }}
{{- end }}
{{- if .Values.metrics.alerts.enabled }}
{{- /* Limit every query to this release. Otherwise the leader of another mesh would hide that this one has none. */}}
{{- $scope := printf "namespace=%q,job=%q" .Release.Namespace (include "meshfold.fullname" .) }}
{{- $rules := regexReplaceAll "meshfold_\\w+" (.Files.Get "monitoring/alerts.yaml") (printf "${0}{%s}" $scope) | replace "\"}{" "\"," }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "meshfold.metadata" (list $ "alerts") | nindent 2 }}
  {{- with .Values.metrics.alerts.labels }}
  {{- toYaml . | nindent 4 }}
  {{- end }}
spec: {{ fromYaml $rules | toJson }}
{{- end }}
{{- if .Values.metrics.dashboard.enabled }}
{{- /* Grafana prompts for inputs only when a person imports a dashboard. A variable selects the data source instead. */}}
{{- $board := omit (.Files.Get "monitoring/dashboard.json" | fromJson) "__inputs" }}
{{- $source := dict "name" "DS_PROMETHEUS" "label" "data source" "type" "datasource" "query" "prometheus" }}
{{- $_ := set $board.templating "list" (prepend $board.templating.list $source) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "meshfold.metadata" (list $ "dashboard") | nindent 2 }}
  {{- with .Values.metrics.dashboard.labels }}
  {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  meshfold.json: {{ toJson $board | quote }}
{{- end }}
