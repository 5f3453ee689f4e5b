# The driver's image with its tag. Build it with `cargo xtask dist`, and copy it to your registry.
image: ""
imagePullSecrets: []

# The Secret from `mooseng csi secret`, in the namespace of the release.
secretName: mooseng-csi
# Each MooseNG cluster or export needs a release with its own driverName.
driverName: mooseng

storageClass:
  # Empty: the chart creates no StorageClass and no VolumeSnapshotClass.
  name: mooseng
  # A storage class of MooseNG. Empty: that of the export's directory.
  class: ""
  reclaimPolicy: Delete

# Options of each node's shared mount, such as region=east. They apply when its pod starts.
mountOptions: []
# How long a mount goes on serving its node's pods after SIGTERM. It should exceed their grace periods.
mountStopDelaySeconds: 300
# The nodes on which pods can use volumes.
nodeSelector: {}
kubeletDirectory: /var/lib/kubelet
# Each node keeps the shared mount, its program and its certificate below this directory.
stateDirectory: /var/lib/mooseng-csi
# Creates the ResourceQuota that some clusters require for pods of the critical priority classes.
criticalPodQuota: true

# The sidecars of the Kubernetes project. An empty value leaves one out.
sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
