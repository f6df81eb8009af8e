# Closes all ports of the pods of cluster.yaml, service.yaml and job.yaml, except for those that Ray itself needs.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: concoord
spec:
  podSelector: &pods
    matchLabels: {app.kubernetes.io/part-of: concoord}
  policyTypes: [Ingress]
  ingress:
    # From each other, also from the other cluster of an update.
    - from:
        - podSelector: *pods
      ports:
        - {port: 6379, endPort: 6383} # The GCS, and the ports in rayStartParams.
        - {port: 10002, endPort: 19999} # Ray's workers, and the ensemble's members.
    # From anywhere in Kubernetes. Narrow this to the KubeRay operator, Prometheus and your users.
    - ports:
        - {port: 8000} # Ray Serve.
        - {port: 8080} # Metrics.
        - {port: 8265} # The dashboard, and jobs.
        - {port: 10001} # Ray Client.
        - {port: 52365} # The dashboard's agent, by which the operator checks a pod.
