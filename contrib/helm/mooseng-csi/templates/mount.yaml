{{- $delay := dig "mountStopDelaySeconds" 300 .Values.AsMap | int }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-mount
  namespace: {{ .Release.Namespace | quote }}
spec:
  # The end of this pod ends the volumes of all pods on its node. The node's driver upgrades the mount in place.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels: {{- include "mooseng.labels" (list . "mount") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "mooseng.labels" (list . "mount") | nindent 8 }}
      annotations: {{- include "mooseng.nodeAnnotations" . | nindent 8 }}
    spec:
      {{- include "mooseng.nodePod" . | nindent 6 }}
      # The mount reads its callers' signals and groups from /proc.
      hostPID: true
      # The mount waits for the node's pods, and then takes up to 60 s to save its data.
      terminationGracePeriodSeconds: {{ add $delay 90 }}
      containers:
        - name: mount
          image: {{ include "mooseng.image" . }}
          args:
            - daemon
            - csi
            - --role=mount
            - {{ printf "--state=%s" (include "mooseng.state" .) | quote }}
            - --options=x-stop-delay={{ $delay }}s
            {{- range .Values.mountOptions }}
            - {{ printf "--options=%s" . | quote }}
            {{- end }}
          # It has no memory limit, because the kernel would kill the supervisor along with the worker.
          resources:
            requests: {memory: 256Mi}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: secret, mountPath: /etc/mooseng/csi, readOnly: true}
            - {name: state, mountPath: {{ include "mooseng.state" . | quote }}, mountPropagation: Bidirectional}
      volumes:
        {{- include "mooseng.nodeVolumes" . | nindent 8 }}
