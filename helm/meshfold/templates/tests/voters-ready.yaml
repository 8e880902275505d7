# For `helm test`: checks that every voter is ready and takes part in the control log.
apiVersion: v1
kind: Pod
metadata:
  name: "{{ include "meshfold.fullname" . }}-test"
  labels:
    helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
    app.kubernetes.io/managed-by: {{ .Release.Service }}
    app.kubernetes.io/part-of: meshfold
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  {{- include "meshfold.podBasics" (list $ .Values.voters) | nindent 2 }}
  containers:
    {{- $voters := include "meshfold.votersName" . }}
    - name: test
      {{- include "meshfold.image" (list $ dict) | nindent 6 }}
      command: [python, -P, -m, meshfold_ops.deploy.kubernetes, test]
      args:
        {{- range until (int .Values.voters.replicas) }}
        - "{{ $voters }}-{{ . }}.{{ $voters }}"
        {{- end }}
      env: [{name: MESHFOLD_HEALTH_LISTEN, value: "0.0.0.0:{{ .Values.health.port }}"}]
      resources: {requests: {cpu: 50m, memory: 64Mi}, limits: {memory: 256Mi}}
      securityContext: {{- toYaml .Values.securityContext | nindent 8 }}
