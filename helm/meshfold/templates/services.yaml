# Gives the voters stable host names. The names also resolve before the pods are ready, because voters need each other to start.
apiVersion: v1
kind: Service
metadata:
  name: "{{ include "meshfold.votersName" . }}"
  labels:
    {{- include "meshfold.labels" . | nindent 4 }}
    app.kubernetes.io/component: voters
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "meshfold.selector" . | nindent 4 }}
    app.kubernetes.io/component: voters
  ports:
    - {name: http, port: {{ .Values.health.port }}, targetPort: http, protocol: TCP}
---
# Health checks and metrics of all ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: "{{ include "meshfold.fullname" . }}"
  labels:
    {{- include "meshfold.labels" . | nindent 4 }}
    app.kubernetes.io/component: metrics
spec:
  type: ClusterIP
  selector:
    {{- include "meshfold.selector" . | nindent 4 }}
    meshfold/node: "true"
  ports:
    - {name: http, port: {{ .Values.health.port }}, targetPort: http, protocol: TCP}
