{{- /* Renders the templates of objects/, and applies the patches of the value `merge`. */ -}}
{{- $unused := keys .Values.merge }}
{{- range $part := list "configmap" "serviceaccount" "controller" "nats" "voters" "workers" "services" "networkpolicy" "monitoring" "test" }}
{{- range include (print "meshfold.objects." $part) $ | splitList "\n---\n" }}
{{- with $object := fromYaml . }}
{{- with .Error }}{{ fail (printf "objects/_%s.yaml: %s" $part .) }}{{ end }}
{{- range list .kind (printf "%s/%s" .kind .metadata.name) }}
{{- $_ := mergeOverwrite $object (deepCopy (default dict (get $.Values.merge .))) }}
{{- $unused = without $unused . }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}
{{- end }}
{{- end }}
{{- with $unused }}
{{- fail (printf "merge: the release has no object %s: write Kind or Kind/name, as `helm template` prints them" (first .)) }}
{{- end }}
