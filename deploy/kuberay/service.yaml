# A Ray Serve application whose objects and locks outlive each update. It needs no volumes. README.md says how to use it.
apiVersion: ray.io/v1
kind: RayService
metadata:
  name: visits
spec:
  serveConfigV2: |
    applications:
      - {name: visits, import_path: "visits.service:app"}
  rayClusterConfig:
    rayVersion: "2.61.0"
    authOptions: {mode: token, secretName: concoord-token}
    enableInTreeAutoscaling: true
    autoscalerOptions:
      # KubeRay then replaces a pod whose Ray has died. Otherwise the kubelet restarts it, only for the autoscaler to delete it.
      version: v2
      # Ends the autoscaler's container at SIGTERM, since the next head has to wait for that. It needs KubeRay 1.7.
      args: ['trap exit TERM; $KUBERAY_GEN_AUTOSCALER_START_CMD & wait $!']
    headGroupSpec:
      # The members run on the head, since the cluster ends with that anyway.
      labels: {concoord: member}
      rayStartParams:
        num-cpus: "0"
        <<: &ports # Ray would choose these at random, where network-policy.yaml could not open them.
          node-manager-port: "6380"
          object-manager-port: "6381"
          runtime-env-agent-port: "6382"
          dashboard-agent-grpc-port: "6383"
      template:
        metadata:
          labels: {app.kubernetes.io/part-of: concoord}
          annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: "false"}
        spec:
          terminationGracePeriodSeconds: 300
          containers:
            - name: ray
              image: &image registry.example.com/concoord:1
              env: &settings
                # A write returns only when the bucket has it, so the loss of the head loses no answered call.
                - {name: CONCOORD_ARCHIVE, value: "s3://your-bucket/concoord"}
                - {name: CONCOORD_LABEL_SELECTOR, value: concoord=member}
                # Serve goes on trying a constructor while the bucket is away. visits/service.py raises its other limit.
                - {name: RAY_SERVE_MAX_PER_REPLICA_RETRY_COUNT, value: "1000"}
              # The bucket's variables, such as AWS_ACCESS_KEY_ID. Pods with a role for the bucket need none.
              envFrom: &bucket
                - secretRef: {name: concoord-bucket, optional: true}
              resources:
                requests: {cpu: "1"}
                limits: {cpu: "2", memory: 8Gi}
              lifecycle:
                # Starts the ensemble from the archive, or joins the cluster that runs it and gets ready to take over.
                postStart:
                  exec:
                    command:
                      - bash
                      - -c
                      - until concoord init --timeout 600; do sleep 5; done >> /proc/1/fd/1 2>&1 &
                # Ends the ensemble in order, so that the next cluster takes over at once, and locks are kept.
                preStop:
                  exec:
                    command: [concoord, drain, --timeout, "240"]
    workerGroupSpecs:
      - groupName: work
        minReplicas: 1
        maxReplicas: 10
        rayStartParams: *ports
        template:
          metadata:
            labels: {app.kubernetes.io/part-of: concoord}
          spec:
            containers:
              - name: ray
                image: *image
                env: *settings
                envFrom: *bucket
                resources:
                  requests: {cpu: "1"}
                  limits: {cpu: "2", memory: 4Gi}
