# The ensemble's data. They are in a file of their own, so that `kubectl delete -f cluster.yaml` keeps them.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: concoord-0
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: concoord-1
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: concoord-2
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
