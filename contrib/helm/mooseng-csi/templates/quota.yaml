{{- if dig "criticalPodQuota" true .Values.AsMap }}
# Some clusters, such as GKE's, admit pods of these priority classes only in a namespace that has a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ .Release.Name }}-critical-pods
  namespace: {{ .Release.Namespace | quote }}
spec:
  # It also counts the namespace's other critical pods, and must not limit them.
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
{{- end }}
