{{- /* Rejects invalid combinations of values, which values.schema.json cannot express. Renders nothing. */ -}}
{{- $dev := .Values.dev.enabled -}}
{{- $workers := include "meshfold.workers" . | fromJsonArray -}}
{{- if and (eq .Values.image.tag "latest") (not .Values.image.digest) (not $dev) -}}
{{- fail "image.tag: latest can change at any time: set a version or a digest, or dev.enabled=true for experiments" -}}
{{- end -}}
{{- with .Values.nats.image -}}
{{- if and (not .digest) (or (not .tag) (and (eq .tag "latest") (not $dev))) -}}
{{- fail "nats.image.tag: set a version or a digest. latest can change at any time, and needs dev.enabled=true" -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraVolumes -}}
{{- if and .hostPath (not $dev) -}}
{{- fail (printf "extraVolumes: %s is a hostPath volume, which the restricted Pod Security Standard does not allow: use another kind of volume, or set dev.enabled=true for experiments" .name) -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraVolumeMounts -}}
{{- if eq .name "join" -}}
{{- fail "extraVolumeMounts: the volume join has a join token, which no app may read: remove this mount" -}}
{{- end -}}
{{- end -}}
{{- $env := .Values.extraEnv -}}
{{- range $workers }}{{ $env = concat $env .env }}{{ end -}}
{{- range $env -}}
{{- if and .value (regexMatch "(?i)(password|secret|token|passphrase)$" .name) -}}
{{- fail (printf "extraEnv: %s looks like a secret, but values are stored as plain text: use valueFrom.secretKeyRef" .name) -}}
{{- end -}}
{{- end -}}
{{- if regexMatch "//[^/]*@" (print .Values.broker.url "," .Values.broker.externalUrl) -}}
{{- fail "broker.url: the URL contains a login, which everybody who can read the release would see: use broker.auth.existingSecret" -}}
{{- end -}}
{{- $method := include "meshfold.authMethod" . -}}
{{- if and (eq $method "none") (not $dev) -}}
{{- fail "broker.auth.method: with none, everybody can use the NATS server: choose another method, or set dev.enabled=true for experiments" -}}
{{- end -}}
{{- if and (not (has $method (list "none" "mesh"))) (not .Values.broker.auth.existingSecret) -}}
{{- fail (printf "broker.auth.existingSecret: the method %s needs a secret with the login" $method) -}}
{{- end -}}
{{- if and (not .Values.broker.url) (ne $method "mesh") -}}
{{- fail "broker.auth: the installed NATS servers accept only the logins of the mesh: remove broker.auth, or set broker.url" -}}
{{- end -}}
{{- if and (not .Values.voters.persistence.enabled) (not $dev) -}}
{{- fail "voters.persistence.enabled: without a volume, the keys of the mesh and its control log are lost at a restart: set it to true, or dev.enabled=true for experiments" -}}
{{- end -}}
{{- if not .Values.broker.url -}}
{{- if .Values.broker.tls.existingSecret -}}
{{- fail "broker.tls: it is for your own NATS servers: use nats.tls for the installed ones, or set broker.url" -}}
{{- end -}}
{{- if and .Values.nats.tls.enabled (contains "nats://" .Values.broker.externalUrl) -}}
{{- fail "broker.externalUrl: the installed NATS servers use TLS: begin the URL with tls://" -}}
{{- end -}}
{{- if and (not .Values.nats.tls.enabled) (contains "tls://" .Values.broker.externalUrl) -}}
{{- fail "broker.externalUrl: nats.tls.enabled is false: enable it, or begin the URL with nats://" -}}
{{- end -}}
{{- if regexMatch `(?im)(^|[\r;,{}])\s*["']?\s*(cluster|gateway|jetstream|store_?dir)\b` .Values.nats.extraConfig -}}
{{- fail "nats.extraConfig: with other settings for cluster, gateway or jetstream, a server can lose its store: use nats.replicas and nats.syncInterval, or your own servers" -}}
{{- end -}}
{{- end -}}
{{- if and .Values.gatewayFiles (not .Values.rules) -}}
{{- fail "gatewayFiles: the files are applied with the rules that name them: set rules" -}}
{{- end -}}
{{- $taken := list "voters" "nats" "nats-peers" "metrics" "test" "config" -}}
{{- range $workers -}}
{{- if or (has .name $taken) (hasPrefix "voter-" .name) -}}
{{- fail (printf "workers: the name %s is taken: choose another one" .name) -}}
{{- end -}}
{{- $taken = append $taken .name -}}
{{- if hasPrefix "link-" .name -}}
{{- fail (printf "workers: %s would get the permissions of the nodes that run links: choose another name, or link to run them" .name) -}}
{{- end -}}
{{- $name := .name -}}
{{- range $workers -}}
{{- if hasPrefix (print $name "-") .name -}}
{{- fail (printf "workers: %s would get the roles of %s, because %s-* matches both: rename one of them" .name $name $name) -}}
{{- end -}}
{{- end -}}
{{- if and .command (or .gateway.files .read) -}}
{{- fail (printf "workers: %s has a command, which runs instead of gateway.files and read: remove one of them" .name) -}}
{{- end -}}
{{- $worker := . -}}
{{- range $name, $connection := .gateway.connections -}}
{{- if and (contains "\"/etc/meshfold/secrets/" (toJson $connection)) (not $worker.gateway.existingSecret) -}}
{{- fail (printf "workers: the connection %s of %s refers to /etc/meshfold/secrets: set gateway.existingSecret" $name $worker.name) -}}
{{- end -}}
{{- end -}}
{{- if and (eq .app "api") (not .api.tlsSecret) (not .api.insecure) -}}
{{- fail (printf "workers: %s would serve the HTTP API without TLS: set api.tlsSecret, or api.insecure if an ingress terminates TLS" .name) -}}
{{- end -}}
{{- if .persistence.enabled -}}
{{- /* Kubernetes appends 11 characters to the name of a StatefulSet, for a label of its pods. */ -}}
{{- if gt (len (printf "%s-%s" (include "meshfold.fullname" $) .name)) 52 -}}
{{- fail (printf "workers: the name of the StatefulSet of %s has more than 52 characters: shorten the name, or set fullnameOverride" .name) -}}
{{- end -}}
{{- if eq (default "" .updateStrategy.type) "Recreate" -}}
{{- fail (printf "workers: %s is a StatefulSet, which stops each pod before it starts its replacement: remove the updateStrategy Recreate" .name) -}}
{{- end -}}
{{- end -}}
{{- if and .autoscaling.enabled (gt (int .autoscaling.minReplicas) (int .autoscaling.maxReplicas)) -}}
{{- fail (printf "workers: minReplicas of %s is greater than maxReplicas" .name) -}}
{{- end -}}
{{- end -}}
{{- if and (or .Values.links.join .Values.links.invite) (not (has "link" $taken)) -}}
{{- fail "links: no worker runs them: add {name: link} to workers" -}}
{{- end -}}
{{- if and .Values.broker.tls.certKey (not .Values.broker.tls.keyKey) -}}
{{- fail "broker.tls.keyKey: a client certificate needs its private key: set the key of the secret that contains it" -}}
{{- end -}}
