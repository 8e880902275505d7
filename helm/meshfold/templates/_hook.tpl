{{/* A Job that runs before the other objects are applied, with a service account that is deleted when it has ended.
Argument: a map with `root` ($), `role`, `events`, `rules` and `args`. */}}
{{- define "meshfold.hook" -}}
{{- $ := .root }}
{{- $full := include "meshfold.fullname" $ }}
{{- $hook := dict "helm.sh/hook" .events "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $first := merge (dict "helm.sh/hook-weight" "-1") $hook }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "meshfold.metadata" (list $ .role) | nindent 2 }}
    meshfold/hook: "true"
  annotations: {{ toJson $first }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "meshfold.metadata" (list $ .role) | nindent 2 }}
    meshfold/hook: "true"
  annotations: {{ toJson $first }}
rules: {{ toJson .rules }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "meshfold.metadata" (list $ .role) | nindent 2 }}
    meshfold/hook: "true"
  annotations: {{ toJson $first }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: "{{ $full }}-{{ .role }}"}
subjects: [{kind: ServiceAccount, name: "{{ $full }}-{{ .role }}", namespace: {{ $.Release.Namespace | quote }}}]
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "meshfold.metadata" (list $ .role) | nindent 2 }}
    meshfold/hook: "true"
  annotations: {{ toJson $hook }}
spec:
  backoffLimit: 2
  template:
    metadata:
      labels:
        app.kubernetes.io/part-of: meshfold
        app.kubernetes.io/component: {{ .role }}
    spec:
      restartPolicy: Never
      {{- include "meshfold.podBasics" (list $ $.Values.voters) | nindent 6 }}
      serviceAccountName: "{{ $full }}-{{ .role }}"
      containers:
        {{- include "meshfold.helperContainer" (list $ .role) | nindent 8 }}
          args: {{ toJson .args }}
          volumeMounts:
            - {name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      volumes:
        {{- include "meshfold.apiVolume" . | nindent 8 }}
{{- end -}}
