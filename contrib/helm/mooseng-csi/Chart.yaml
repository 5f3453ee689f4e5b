apiVersion: v2
name: mooseng-csi
description: Volumes from a MooseNG cluster
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.26.0-0"
