# A Ray cluster for KubeRay 1.7 or later, with one ensemble on three pods. README.md says how to use it.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: concoord
spec:
  rayVersion: "2.61.0"
  authOptions: {mode: token, secretName: concoord-token}
  enableInTreeAutoscaling: true
  autoscalerOptions:
    # KubeRay then replaces a pod whose Ray has died. Otherwise the kubelet restarts it, only for the autoscaler to delete it.
    version: v2
    # Ends the autoscaler's container at SIGTERM, since the next head has to wait for that. It needs KubeRay 1.7.
    args: ['trap exit TERM; $KUBERAY_GEN_AUTOSCALER_START_CMD & wait $!']
  headGroupSpec:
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
        containers:
          - name: ray
            image: &image registry.example.com/concoord:1
            # The ensemble's settings, the same in every pod. A job that comes too early gets an error, not an empty ensemble.
            env: &settings
              - {name: CONCOORD_STORAGE, value: /srv/concoord}
              - {name: CONCOORD_PLACEMENT, value: STRICT_SPREAD}
              - {name: CONCOORD_LABEL_SELECTOR, value: concoord=member}
              - {name: CONCOORD_REGISTRIES, value: "3"}
              - {name: CONCOORD_IMPLICIT_START, value: "0"}
            resources:
              requests: {cpu: "1"}
              limits: {cpu: "2", memory: 6Gi}
            lifecycle:
              # Starts the ensemble once all three volumes are there, or two from which it can continue. It runs in the
              # background, since workers join only after this hook, and writes to the container's log.
              postStart:
                exec:
                  command:
                    - bash
                    - -c
                    - until concoord init --wait-for-nodes 3 --timeout 600; do sleep 5; done >> /proc/1/fd/1 2>&1 &
  workerGroupSpecs:
    # KubeRay has no templates for claims. So each volume has a group of one pod.
    - groupName: member-0
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {concoord: member}
      rayStartParams: {num-cpus: "0", <<: *ports}
      template:
        metadata:
          labels: {app: concoord-member, app.kubernetes.io/part-of: concoord}
        spec:
          terminationGracePeriodSeconds: 300
          securityContext: {fsGroup: 100}
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: concoord-0}}
          affinity: &apart
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {app: concoord-member}
          containers: &member
            - name: ray
              image: *image
              env: *settings
              resources:
                requests: {cpu: "1"}
                limits: {cpu: "2", memory: 4Gi}
              volumeMounts:
                - {name: data, mountPath: /srv/concoord}
              # A new pod is ready, and the disruption budget lets the next one go, only when its members have caught up.
              startupProbe:
                exec:
                  command: [concoord, status, --wait-ready, --tolerate, "1", --timeout, "60"]
                timeoutSeconds: 90
                periodSeconds: 5
                failureThreshold: 10000
              lifecycle:
                # Hands the leadership over, and waits until the other two pods can do without this one. It gives up
                # when the head is gone, as when the cluster is deleted: the ensemble then ends anyway.
                preStop:
                  exec:
                    command:
                      - bash
                      - -c
                      - |
                        concoord drain --timeout 240 &
                        while sleep 1; timeout 20 bash -c ": < /dev/tcp/${RAY_ADDRESS/://}"; do
                          kill -0 $! 2> /dev/null || { wait $!; exit; }
                        done
                        kill -9 $! || true
    - groupName: member-1
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {concoord: member}
      rayStartParams: {num-cpus: "0", <<: *ports}
      template:
        metadata:
          labels: {app: concoord-member, app.kubernetes.io/part-of: concoord}
        spec:
          terminationGracePeriodSeconds: 300
          securityContext: {fsGroup: 100}
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: concoord-1}}
          affinity: *apart
          containers: *member
    - groupName: member-2
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      labels: {concoord: member}
      rayStartParams: {num-cpus: "0", <<: *ports}
      template:
        metadata:
          labels: {app: concoord-member, app.kubernetes.io/part-of: concoord}
        spec:
          terminationGracePeriodSeconds: 300
          securityContext: {fsGroup: 100}
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: concoord-2}}
          affinity: *apart
          containers: *member
    # Your tasks and actors. These pods have no members, and come and go freely.
    - groupName: work
      minReplicas: 0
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
              resources:
                requests: {cpu: "1"}
                limits: {cpu: "2", memory: 4Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: concoord-members
spec:
  # Not maxUnavailable, which works only for owners of pods that have a scale subresource.
  minAvailable: 2
  selector:
    matchLabels: {app: concoord-member}
