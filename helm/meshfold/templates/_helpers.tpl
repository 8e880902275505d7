{{/* Names are shortened, because the name of a component is appended, and Kubernetes allows 63 characters. */}}
{{- define "meshfold.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 36 | trimSuffix "-" -}}
{{- end -}}

{{- define "meshfold.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 36 | trimSuffix "-" -}}
{{- else if contains (include "meshfold.name" .) .Release.Name -}}
{{- .Release.Name | trunc 36 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name (include "meshfold.name" .) | trunc 36 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "meshfold.selector" -}}
app.kubernetes.io/name: {{ include "meshfold.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "meshfold.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{ include "meshfold.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
app.kubernetes.io/part-of: meshfold
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "meshfold.serviceAccount" -}}
{{- if .Values.serviceAccount.create -}}
{{- default (include "meshfold.fullname" .) .Values.serviceAccount.name -}}
{{- else -}}
{{- default "default" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{/* Argument: (list $ component). */}}
{{- define "meshfold.image" -}}
{{- $ := index . 0 -}}
{{- $own := default dict (index . 1).image -}}
{{- $image := mergeOverwrite (deepCopy $.Values.image) $own -}}
{{- $name := list (default $image.registry $.Values.global.imageRegistry) $image.repository | compact | join "/" -}}
{{- /* The digest of the common image cannot be that of another repository or tag. */ -}}
{{- $digest := ternary $image.digest $own.digest (empty (or $own.repository $own.tag)) -}}
image: "{{ $name }}{{ if $digest }}@{{ $digest }}{{ else }}:{{ default $.Chart.AppVersion $image.tag }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy }}
{{- end -}}

{{/* The image of the NATS servers. It inherits nothing from the image of the nodes. Argument: $. */}}
{{- define "meshfold.natsImage" -}}
{{- $image := .Values.nats.image -}}
{{- $name := list (default $image.registry .Values.global.imageRegistry) $image.repository | compact | join "/" -}}
image: "{{ $name }}{{ if $image.digest }}@{{ $image.digest }}{{ else }}:{{ $image.tag }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy }}
{{- end -}}

{{- define "meshfold.brokerUrl" -}}
{{- default (printf "%s://%s-nats:4222" (ternary "tls" "nats" .Values.nats.tls.enabled) (include "meshfold.fullname" .)) .Values.broker.url -}}
{{- end -}}

{{/* The Secret with the certificate of the installed NATS servers. Empty if there are none, or they use no TLS. */}}
{{- define "meshfold.natsTlsSecret" -}}
{{- if and .Values.nats.tls.enabled (not .Values.broker.url) -}}
{{- default (printf "%s-nats-tls" (include "meshfold.fullname" .)) .Values.nats.tls.existingSecret -}}
{{- end -}}
{{- end -}}

{{- define "meshfold.authMethod" -}}
{{- default (ternary "mesh" "token" (empty .Values.broker.auth.existingSecret)) .Values.broker.auth.method -}}
{{- end -}}

{{- define "meshfold.rootSecret" -}}
{{- default (printf "%s-root" (include "meshfold.fullname" .)) .Values.mesh.root.existingSecret -}}
{{- end -}}

{{/* The Secret from which the voters read the passphrase. By default, it is a copy that exists only while they need it. */}}
{{- define "meshfold.unlockSecret" -}}
{{- default (printf "%s-unlock" (include "meshfold.fullname" .)) .Values.mesh.root.existingSecret -}}
{{- end -}}

{{/* The kinds of workers with their defaults, as a JSON list. */}}
{{- define "meshfold.workers" -}}
{{- $all := list -}}
{{- range .Values.workers -}}
{{- $kind := mergeOverwrite (deepCopy $.Values.workerDefaults) . -}}
{{- if $kind.command -}}
{{- $_ := set $kind "app" "" -}}
{{- end -}}
{{- if $kind.gateway.files -}}
{{- /* One process at a time has the folder of a gateway. */ -}}
{{- $_ := set $kind "app" "/etc/meshfold/gateway/gateway.toml" -}}
{{- $_ := set $kind "replicas" 1 -}}
{{- $_ := set $kind "updateStrategy" dict -}}
{{- $_ := set $kind.persistence "enabled" true -}}
{{- $_ := set $kind.autoscaling "enabled" false -}}
{{- end -}}
{{- if eq $kind.app "api" -}}
{{- $env := list (dict "name" "MESHFOLD_API_LISTEN" "value" "0.0.0.0:8090") (dict "name" "MESHFOLD_API_INSECURE" "value" (toString $kind.api.insecure)) -}}
{{- if $kind.api.tlsSecret -}}
{{- $env = append $env (dict "name" "MESHFOLD_API_CERT" "value" "/etc/meshfold/api/tls.crt") -}}
{{- $env = append $env (dict "name" "MESHFOLD_API_KEY" "value" "/etc/meshfold/api/tls.key") -}}
{{- end -}}
{{- $_ := set $kind "env" (concat $env $kind.env) -}}
{{- $_ := set $kind.service "ports" (default (list (dict "name" "api" "port" 8090)) $kind.service.ports) -}}
{{- end -}}
{{- $all = append $all $kind -}}
{{- end -}}
{{- toJson $all -}}
{{- end -}}

{{/* The labels that select the pods of a component. Argument: (list $ name). */}}
{{- define "meshfold.componentSelector" -}}
{{ include "meshfold.selector" (index . 0) }}
app.kubernetes.io/component: {{ index . 1 | quote }}
{{- end -}}

{{/* Name and labels of an object of a component. Argument: (list $ name). */}}
{{- define "meshfold.metadata" -}}
name: "{{ include "meshfold.fullname" (index . 0) }}-{{ index . 1 }}"
labels:
  {{- include "meshfold.labels" (index . 0) | nindent 2 }}
  app.kubernetes.io/component: {{ index . 1 | quote }}
{{- end -}}

{{/* Argument: (list $ name). */}}
{{- define "meshfold.disruptionBudget" -}}
{{- if (index . 0).Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "meshfold.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "meshfold.componentSelector" . | nindent 6 }}
{{- end }}
{{- end -}}

{{- define "meshfold.votersName" -}}
{{- printf "%s-voters" (include "meshfold.fullname" .) -}}
{{- end -}}

{{/* The configuration of the NATS servers. Argument: (list $ mode), where the mode is `single` or `cluster`. */}}
{{- define "meshfold.natsConfig" -}}
{{- $nats := (index . 0).Values.nats -}}
{{- $clustered := eq (index . 1) "cluster" -}}
{{- $certificate := `cert_file: "/etc/nats/tls.crt", key_file: "/etc/nats/tls.key", timeout: 10` -}}
server_name: $POD_NAME
listen: 4222
http: 8222
pid_file: "/run/nats/pid"
max_control_line: 65536
max_payload: 1048576
authorization { timeout: 40 }
lame_duck_grace_period: 10s
lame_duck_duration: 30s
jetstream { store_dir: /var/lib/meshfold, sync_interval: {{ $nats.syncInterval | default "always" | quote }} }
include accounts.conf
{{- if $nats.tls.enabled }}
tls { {{ $certificate }} }
{{- end }}
{{- if $clustered }}
cluster {
  name: meshfold
  port: 6222
  no_advertise: true
  ping_interval: "2s"
  ping_max: 3
  authorization { user: route, password: $ROUTE_PASSWORD }
  routes: [$ROUTE_0, $ROUTE_1, $ROUTE_2]
  {{- if $nats.tls.enabled }}
  tls { {{ $certificate }}, ca_file: "/etc/nats/ca.crt" }
  {{- end }}
}
{{- end }}
{{ $nats.extraConfig }}
{{- end -}}

{{/* Helm reads every number as a float, which TOML would show as 502.0. This converts the whole numbers in a map, in place. */}}
{{- define "meshfold.restoreIntegers" -}}
{{- range $key, $value := . -}}
{{- if kindIs "map" $value -}}
{{- include "meshfold.restoreIntegers" $value -}}
{{- else if kindIs "slice" $value -}}
{{- $items := list -}}
{{- range $value -}}
{{- $wrapped := dict "item" . -}}
{{- include "meshfold.restoreIntegers" $wrapped -}}
{{- $items = append $items $wrapped.item -}}
{{- end -}}
{{- $_ := set $ $key $items -}}
{{- else if and (kindIs "float64" $value) (eq (float64 (int64 $value)) $value) -}}
{{- $_ := set $ $key (int64 $value) -}}
{{- end -}}
{{- end -}}
{{- end -}}
