# The RangeDBCluster resource. Apply it once for a Kubernetes cluster, and again before an upgrade of the operator.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: rangedbclusters.rangedb.io
spec:
  group: rangedb.io
  scope: Namespaced
  names: {kind: RangeDBCluster, plural: rangedbclusters, singular: rangedbcluster, shortNames: [rangedb]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
        scale: {specReplicasPath: .spec.storage.replicas, statusReplicasPath: .status.storageReplicas}
      additionalPrinterColumns:
        - {name: Placement, type: string, jsonPath: .status.placement}
        - {name: Storage, type: string, jsonPath: .status.storage}
        - {name: Gateway, type: string, jsonPath: .status.gateway}
        - {name: Image, type: string, jsonPath: .status.image}
        - {name: Health, type: string, jsonPath: '.status.conditions[?(@.type=="Healthy")].reason'}
        - {name: State, type: string, jsonPath: '.status.conditions[?(@.type=="Reconciled")].reason'}
        - {name: Detail, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Reconciled")].message'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: A RangeDB cluster that the operator scales, upgrades and repairs. The Helm chart creates it.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [image, placement, storage, gateway, workloads]
              x-kubernetes-validations:
                - rule: self.storage.replicas >= self.replicationFactor
                  fieldPath: .storage.replicas
                  message: "fewer storage nodes than replicationFactor: each replica of a range needs a node of its own"
              properties:
                image:
                  description: >-
                    The image of all servers. A new one is tried on a gateway that gets no calls, and then replaces one
                    process at a time.
                  type: string
                  maxLength: 512
                  pattern: '^[A-Za-z0-9][A-Za-z0-9._:/@-]*$'
                finaliseImage:
                  description: >-
                    If it equals `image`, the upgrade is finalised once every process runs that image. There is no way
                    back after that.
                  type: string
                  maxLength: 512
                firstMemberIds:
                  description: >-
                    The id of the member in each pod of placement, for claims of a cluster that ran without the operator.
                    Read only while the operator has recorded no ids. Default: 1, 2, 3 …
                  type: array
                  maxItems: 5
                  x-kubernetes-list-type: set
                  items: {type: integer, minimum: 1}
                replicationFactor:
                  description: Replicas of each range. The operator keeps the cluster's setting at this value.
                  type: integer
                  default: 3
                  minimum: 1
                  maximum: 9
                allowDowntime:
                  description: >-
                    Restarts outdated pods although the cluster cannot do without them, and does not try a new image
                    while the cluster does not respond. It permits no deletion of data.
                  type: boolean
                  default: false
                paused:
                  description: The operator only reports, for example during a recovery by hand.
                  type: boolean
                  default: false
                placement:
                  type: object
                  required: [replicas, volumeSize]
                  properties:
                    replicas:
                      description: Members of placement.
                      type: integer
                      minimum: 1
                      maximum: 5
                      x-kubernetes-validations:
                        - rule: self % 2 == 1
                          message: an even number of members survives no more failures than one member less; use 1, 3 or 5
                    volumeSize: &volume
                      description: The size of each volume, such as 100Gi. It can grow if the storage class allows that.
                      type: string
                      maxLength: 16
                      pattern: '^[1-9][0-9]{0,5}(\.[0-9]{1,3})?(M|G|T|Mi|Gi|Ti)$'
                      x-kubernetes-validations:
                        - rule: '!isQuantity(self) || !quantity(self).isLessThan(quantity(oldSelf))'
                          message: a volume cannot shrink
                storage:
                  type: object
                  required: [replicas, volumeSize]
                  properties:
                    replicas:
                      description: Storage nodes. Those in the last pods are drained before their pods and claims go.
                      type: integer
                      minimum: 1
                      # The operator's role names this many pods and claims.
                      maximum: 100
                    volumeSize: *volume
                gateway:
                  type: object
                  required: [replicas]
                  properties:
                    replicas: {description: Gateways., type: integer, minimum: 1, maximum: 1000}
                workloads:
                  description: >-
                    The StatefulSets and the Deployment as the chart renders them. The operator sets their replicas,
                    their image and their update strategy.
                  type: object
                  required: [placement, storage, gateway]
                  properties:
                    placement: &workload
                      type: object
                      x-kubernetes-embedded-resource: true
                      x-kubernetes-preserve-unknown-fields: true
                      required: [metadata, spec]
                      properties:
                        metadata: {type: object}
                        spec:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                          required: [template]
                          properties:
                            template: {type: object, x-kubernetes-preserve-unknown-fields: true}
                    storage: *workload
                    gateway: *workload
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                clusterId: {type: string}
                image: {description: The last image that was accepted., type: string}
                featureLevel: {description: The active feature level., type: integer}
                storageReplicas: {type: integer}
                placement: {description: Ready and wanted pods., type: string}
                storage: {description: Ready and wanted pods., type: string}
                gateway: {description: Ready and wanted pods., type: string}
                conditions:
                  description: Accepted, Reconciled and Healthy.
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: {type: string}
                      status: {type: string}
                      reason: {type: string}
                      message: {type: string}
                      observedGeneration: {type: integer, format: int64}
                      lastTransitionTime: {type: string, format: date-time}
                problems:
                  description: The findings of `rangedb-cli admin doctor`, the most severe first.
                  type: array
                  items:
                    type: object
                    properties:
                      severity: {type: string}
                      rule: {type: string}
                      problem: {type: string}
                      remedy: {type: string}
                skippedRelease:
                  description: An image that is refused until the cluster is at most one feature level below it.
                  type: object
                  properties:
                    image: {type: string}
                    featureLevel: {type: integer}
