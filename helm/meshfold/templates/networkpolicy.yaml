{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "{{ include "meshfold.fullname" . }}"
  labels: {{- include "meshfold.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "meshfold.selector" . | nindent 6 }}
      meshfold/node: "true"
  policyTypes:
    - Ingress
    {{- if .Values.networkPolicy.restrictEgress }}
    - Egress
    {{- end }}
  ingress:
    - from:
        {{- with .Values.networkPolicy.ingressFrom }}
        {{- toYaml . | nindent 8 }}
        # The controller queries the node of each voter's pod.
        - podSelector:
            matchLabels: {{- include "meshfold.componentSelector" (list $ "voters") | nindent 14 }}
        {{- else }}
        - podSelector: {}
        {{- end }}
      ports:
        - {port: http, protocol: TCP}
  {{- if .Values.networkPolicy.restrictEgress }}
  egress:
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    - to:
        - podSelector:
            matchLabels: {{- include "meshfold.componentSelector" (list $ "voters") | nindent 14 }}
      ports:
        - {port: http, protocol: TCP}
    {{- if not .Values.broker.url }}
    - to:
        - podSelector:
            matchLabels: {{- include "meshfold.componentSelector" (list $ "nats") | nindent 14 }}
    {{- end }}
    {{- with .Values.networkPolicy.egressTo }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- end }}
{{- end }}
