# A service whose writes do not wait for the bucket: cluster.yaml runs the ensemble, and service.yaml only calls it.
# README.md says how to use it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# Without volumes.yaml, so that `kubectl delete -k` keeps the data.
resources: [cluster.yaml, service.yaml]
patches:
  # The service has no members, so it needs no hooks, no label and no selector.
  # It must never take over, since the archive may lack the last calls that the volumes have.
  - target: {kind: RayService}
    patch: |
      - {op: remove, path: /spec/rayClusterConfig/headGroupSpec/labels}
      - {op: remove, path: /spec/rayClusterConfig/headGroupSpec/template/spec/containers/0/lifecycle}
      - op: test
        path: /spec/rayClusterConfig/headGroupSpec/template/spec/containers/0/env/1/name
        value: CONCOORD_LABEL_SELECTOR
      - op: replace
        path: /spec/rayClusterConfig/headGroupSpec/template/spec/containers/0/env/1
        value: {name: CONCOORD_TAKEOVER, value: "0"}
replacements:
  # The service's workers get that setting too, in place of their selector.
  - source:
      kind: RayService
      fieldPath: spec.rayClusterConfig.headGroupSpec.template.spec.containers.0.env.[name=CONCOORD_TAKEOVER]
    targets:
      - select: {kind: RayService}
        fieldPaths:
          - spec.rayClusterConfig.workerGroupSpecs.*.template.spec.containers.0.env.[name=CONCOORD_LABEL_SELECTOR]
  # The service finds the ensemble through the archive. So every pod of the cluster gets the service's archive.
  - source:
      kind: RayService
      fieldPath: spec.rayClusterConfig.headGroupSpec.template.spec.containers.0.env.[name=CONCOORD_ARCHIVE].value
    targets:
      - select: {kind: RayCluster}
        options: {create: true}
        fieldPaths:
          - spec.headGroupSpec.template.spec.containers.0.env.[name=CONCOORD_ARCHIVE].value
          - spec.workerGroupSpecs.*.template.spec.containers.0.env.[name=CONCOORD_ARCHIVE].value
  # They also get the service's envFrom, which has the bucket's secret. It replaces any that you add to cluster.yaml.
  - source:
      kind: RayService
      fieldPath: spec.rayClusterConfig.headGroupSpec.template.spec.containers.0.envFrom
    targets:
      - select: {kind: RayCluster}
        options: {create: true}
        fieldPaths:
          - spec.headGroupSpec.template.spec.containers.0.envFrom
          - spec.workerGroupSpecs.*.template.spec.containers.0.envFrom
