apiVersion: v1
kind: Service
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- include "roster.labels" (list . "voter") | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "roster.labels" (list . "voter") | nindent 4 }}
  ports: [{name: client, port: 7400}]
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "roster.labels" (list . "nodes") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # The nodes must find each other before they can become ready.
  selector: {roster/member-of: {{ quote .Release.Name }}}
  ports: [{name: client, port: 7400}, {name: peer, port: 7500}]
