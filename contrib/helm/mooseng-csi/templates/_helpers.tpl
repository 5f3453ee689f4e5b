{{- define "mooseng.image" -}}
{{ required "set image to the name under which your registry has the driver's image" .Values.image | quote }}
{{- end }}

{{- define "mooseng.state" -}}
{{ .Values.stateDirectory | clean }}/{{ .Values.driverName }}
{{- end }}

{{/* Takes a list of the root context and the component's name. */}}
{{- define "mooseng.labels" -}}
app.kubernetes.io/name: mooseng-csi
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The cluster autoscaler would evict both pods of a node together with the pods that need them. */}}
{{- define "mooseng.nodeAnnotations" -}}
cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
{{- end }}

{{/* What both pods of a node have. */}}
{{- define "mooseng.nodePod" -}}
priorityClassName: system-node-critical
automountServiceAccountToken: false
hostNetwork: true
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ merge (dict) .Values.nodeSelector (dict "kubernetes.io/os" "linux") | toJson }}
tolerations:
  - operator: Exists
{{- end }}

{{/* A node's pods do not get the controller's certificate. */}}
{{- define "mooseng.nodeVolumes" -}}
- name: secret
  secret:
    secretName: {{ .Values.secretName | quote }}
    defaultMode: 256
    items:
      - {key: masters, path: masters}
      - {key: client.pem, path: client.pem}
- name: state
  hostPath: {path: {{ include "mooseng.state" . | quote }}, type: DirectoryOrCreate}
{{- end }}
