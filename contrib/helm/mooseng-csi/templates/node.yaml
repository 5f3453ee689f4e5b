{{- $kubelet := clean .Values.kubeletDirectory }}
{{- $plugin := printf "%s/plugins/%s" $kubelet .Values.driverName }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
  namespace: {{ .Release.Namespace | quote }}
spec:
  selector:
    matchLabels: {{- include "mooseng.labels" (list . "node") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "mooseng.labels" (list . "node") | nindent 8 }}
      annotations: {{- include "mooseng.nodeAnnotations" . | nindent 8 }}
    spec:
      {{- include "mooseng.nodePod" . | nindent 6 }}
      containers:
        - name: driver
          image: {{ include "mooseng.image" . }}
          args:
            - daemon
            - csi
            - --role=node
            - --name={{ .Values.driverName }}
            - --node-id=$(NODE)
            - {{ printf "--state=%s" (include "mooseng.state" .) | quote }}
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: secret, mountPath: /etc/mooseng/csi, readOnly: true}
            - {name: state, mountPath: {{ include "mooseng.state" . | quote }}, mountPropagation: HostToContainer}
            - {name: pods, mountPath: {{ printf "%s/pods" $kubelet | quote }}, mountPropagation: Bidirectional}
        {{- with .Values.sidecars.registrar }}
        - name: registrar
          image: {{ quote . }}
          args:
            - --csi-address=/csi/csi.sock
            - {{ printf "--kubelet-registration-path=%s/csi.sock" $plugin | quote }}
          # With SELinux, only a privileged container may use the socket of another.
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registry, mountPath: /registration}
        {{- end }}
      volumes:
        {{- include "mooseng.nodeVolumes" . | nindent 8 }}
        - name: socket
          hostPath: {path: {{ quote $plugin }}, type: DirectoryOrCreate}
        - name: registry
          hostPath: {path: {{ printf "%s/plugins_registry" $kubelet | quote }}, type: Directory}
        - name: pods
          hostPath: {path: {{ printf "%s/pods" $kubelet | quote }}, type: Directory}
