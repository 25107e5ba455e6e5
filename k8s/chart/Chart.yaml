apiVersion: v2
name: efc
description: Mounts buckets and NFS exports as volumes, with a cache shared by all nodes
type: application
version: 1.0.0
appVersion: 1.0.0
kubeVersion: ">=1.28.0-0"
