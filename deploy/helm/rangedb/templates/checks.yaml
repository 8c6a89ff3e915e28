{{/*
Refuses values that the schema cannot judge, and changes that would harm the installed cluster. Helm renders all
templates before it changes anything. Without access to the cluster `lookup` finds nothing, and only values are checked.
*/}}
{{- $values := .Values }}
{{- $cluster := include "rangedb.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $members := int $values.placement.replicas }}
{{- $components := include "rangedb.components" . | splitList " " }}
{{- $hasOperator := $values.operator.enabled | default false }}
{{- $isSmall := eq $values.form "small" }}
{{- $nodeGroup := has "server" $components | ternary "server" "storage" }}
{{- $nodes := int (get $values $nodeGroup).replicas }}
{{- $lowering := $isSmall | ternary "removedTo" "drainedTo" }}
{{- $loweredTo := get (get $values $nodeGroup) $lowering | int }}

{{- if not (regexMatch `^[a-z]([a-z0-9-]{0,34}[a-z0-9])?$` $cluster) }}
  {{- fail (printf "the name %q is part of host names: set fullnameOverride to small letters, digits and hyphens that begin with a letter" $cluster) }}
{{- end }}
{{- /* All charts of a release share `.Release`. Helm would merge objects with the same name without a word. */}}
{{- $owner := include "rangedb.owner" . }}
{{- $mark := printf "rangedb/%s" $cluster }}
{{- if ne (get .Release $mark | default $owner) $owner }}
  {{- fail (printf "this release has two clusters with the name %s: set nameOverride or fullnameOverride for the new one" $cluster) }}
{{- end }}
{{- $_ := set .Release $mark $owner }}
{{- range (lookup "apps/v1" "StatefulSet" $namespace "").items }}
  {{- $labels := .metadata.labels | default dict }}
  {{- $used := get $labels "app.kubernetes.io/instance" }}
  {{- $itsOwner := dig "annotations" "rangedb/owner" (printf "%s/rangedb" $used) .metadata }}
  {{- if and (eq (get $labels "app.kubernetes.io/name") "rangedb") (eq $itsOwner $owner) (ne $used $cluster) }}
    {{- fail (printf "the cluster's name would change from %s to %s, and its data would be left behind: set fullnameOverride=%s" $used $cluster $used) }}
  {{- end }}
{{- end }}
{{- $claims := list }}
{{- range (lookup "v1" "PersistentVolumeClaim" $namespace "").items }}
  {{- $claims = append $claims .metadata.name }}
  {{- if regexMatch (printf `^data-%s-(%s)-\d+$` $cluster ($isSmall | ternary "placement|storage" "server")) .metadata.name }}
    {{- fail (printf "the claim %s belongs to the other form, and its data would be left behind: set form=%s; to change the form, restore a backup into a release with another name" .metadata.name ($isSmall | ternary "separate" "small")) }}
  {{- end }}
{{- end }}
{{- if and $isSmall $hasOperator }}
  {{- fail "the operator does not manage form=small: set operator.enabled=false, or install form=separate" }}
{{- end }}
{{- if semverCompare "<0.4.0" (include "rangedb.release" .) }}
  {{- fail (printf "image.tag is %s: this chart needs release 0.4.0 or later" $values.image.tag) }}
{{- end }}
{{- range $pod := $values.maintenance }}
  {{- if $hasOperator }}
    {{- fail "maintenance stops pods that the operator would start: uninstall the release, which keeps the data, and install it without the operator" }}
  {{- end }}
  {{- $isOwn := regexMatch (printf `^%s-(%s)-\d+$` $cluster (without $components "gateway" | join "|")) $pod }}
  {{- if or (not $isOwn) (and $claims (not (has (printf "data-%s" $pod) $claims))) }}
    {{- fail (printf "maintenance has %s: name pods of this release that have a claim, such as %s-%s-0" $pod $cluster (first $components)) }}
  {{- end }}
{{- end }}
{{- if eq (mod $members 2) 0 }}
  {{- fail (printf "placement.replicas is %d: an even number of members survives no more failures than one member less; use 1, 3 or 5" $members) }}
{{- end }}
{{- if and $hasOperator (or (gt $members 5) (gt $nodes 100)) }}
  {{- fail (printf "placement.replicas is %d and storage.replicas is %d: the operator manages at most 5 members and 100 nodes" $members $nodes) }}
{{- end }}
{{- if and $values.operator.finaliseImage (not (contains ":" $values.operator.finaliseImage)) }}
  {{- fail (printf "operator.finaliseImage is %s: name the whole image, such as %s" $values.operator.finaliseImage (include "rangedb.image" .)) }}
{{- end }}
{{- if and $values.placement.ids (ne (len $values.placement.ids) $members) }}
  {{- fail (printf "placement.ids has %d ids for %d members: give one for each pod" (len $values.placement.ids) $members) }}
{{- end }}
{{- if lt $nodes (int $values.replicationFactor) }}
  {{- fail (printf "%s.replicas is %d, but replicationFactor is %d: each replica of a range needs a node of its own" $nodeGroup $nodes (int $values.replicationFactor)) }}
{{- end }}
{{- if and $loweredTo (ne $nodes $loweredTo) }}
  {{- fail (printf "%s.%s is %d, but %s.replicas is %d: set it to 0, or it would permit a later change without a drain" $nodeGroup $lowering $loweredTo $nodeGroup $nodes) }}
{{- end }}
{{- if or (and $values.backup.url $values.backup.claim) (and $values.backup.enabled (not $values.backup.url) (not $values.backup.claim)) }}
  {{- fail "backups need one location: set either backup.url or backup.claim" }}
{{- end }}
{{- $needsBackupKey := or (ne $values.tls.mode "none") $values.encryption.keySecret }}
{{- if and $values.backup.enabled $needsBackupKey (not $values.backup.keySecret) (not $values.backup.unencrypted) }}
  {{- fail "backups without a key have plain values and no users: set backup.keySecret, or accept that with backup.unencrypted=true" }}
{{- end }}
{{- if and $values.tls.issuerRef (or (ne $values.tls.mode "cert-manager") (not $values.tls.issuerRef.name)) }}
  {{- fail "tls.issuerRef needs a name, and tls.mode=cert-manager" }}
{{- end }}
{{- $ownSettings := list "advertise" "certs_dir" "data_dir" "engine" "etcd_listen" "etcd_store" "http_listen" "id" "insecure" "listen" "memory_limit" "peers" "placement" }}
{{- if $isSmall }}
  {{- $ownSettings = concat $ownSettings (list "client_address" "cluster_init" "join" "member_id" "peer_address" "peer_listen" "gateway.etcd_listen" "gateway.etcd_store" "placement.engine" "storage_node.engine") }}
{{- end }}
{{- if include "rangedb.hasFirstAdmin" . }}{{ $ownSettings = concat $ownSettings (list "first_admin" "placement.first_admin") }}{{ end }}
{{- $memoryMin := $isSmall | ternary "512Mi" "256Mi" }}
{{- range $component := $components }}
  {{- $own := get $values $component }}
  {{- if lt (include "rangedb.bytes" $own.memory | int64) (include "rangedb.bytes" $memoryMin | int64) }}
    {{- fail (printf "%s.memory is %s: give the process at least %s" $component $own.memory $memoryMin) }}
  {{- end }}
  {{- $settings := include "rangedb.merged" (list $own.settings) | fromJson }}
  {{- range $name := $ownSettings }}
    {{- if hasKey $settings $name }}
      {{- fail (printf "%s.settings has %s, which the chart derives from its other values: remove it" $component $name) }}
    {{- end }}
    {{- range $own.extraEnv }}
      {{- if eq .name (printf "RANGEDB_%s" (upper $name | replace "." "__")) }}
        {{- fail (printf "%s.extraEnv has %s, which the chart derives from its other values: remove it" $component .name) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- range $amounts := $own.resources }}
    {{- if hasKey ($amounts | default dict) "memory" }}
      {{- fail (printf "%s.resources has memory: set %s.memory instead, from which the process gets its memory_limit" $component $component) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $labels := dict "commonLabels" $values.commonLabels }}
{{- range $group := concat $components (list "jobs" "operator") }}
  {{- $_ := set $labels (printf "%s.podLabels" $group) (get $values $group | default dict).podLabels }}
  {{- /* Kubernetes would refuse this only after Helm has changed other objects. */}}
  {{- $resources := include "rangedb.resources" (list $ $group) | fromYaml }}
  {{- range $name, $limit := $resources.limits }}
    {{- $request := get $resources.requests $name | default 0 }}
    {{- if gt (include "rangedb.number" $request | float64) (include "rangedb.number" $limit | float64) }}
      {{- fail (printf "%s requests %v of %s, but its limit is %v: request less, or raise %s.resources.limits.%s" $group $request $name $limit $group $name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $name, $_ := include "rangedb.labels" (list . "any") | fromYaml }}
  {{- range $path, $given := $labels }}
    {{- if hasKey ($given | default dict) $name }}
      {{- fail (printf "%s has %s, which the chart sets for its selectors and checks: remove it" $path $name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and ($values.serviceAccount).annotations (not $values.serviceAccount.create) }}
  {{- fail "serviceAccount.annotations needs serviceAccount.create=true: the chart does not change an existing account" }}
{{- end }}

{{- $wanted := include "rangedb.release" . | semver }}
{{- range $component := without $components "gateway" }}
  {{- $name := printf "%s-%s" $cluster $component }}
  {{- $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
  {{- $volume := (get $values $component).volume }}
  {{- $bytes := include "rangedb.bytes" $volume.size | int64 }}

  {{- if and $set (ne $hasOperator (dig "metadata" "ownerReferences" list $set | empty | not)) }}
    {{- fail "operator.enabled would change, and Helm would delete the pods: uninstall the release, which keeps the data, and install it again" }}
  {{- end }}

  {{- /* Claims outlive their StatefulSet, and the operator enlarges them. */}}
  {{- $claim := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name) }}
  {{- if and $set (not $hasOperator) }}{{ $claim = first $set.spec.volumeClaimTemplates }}{{ end }}
  {{- with $claim }}
    {{- $size := .spec.resources.requests.storage }}
    {{- $installed := include "rangedb.bytes" $size | int64 }}
    {{- if lt $bytes $installed }}
      {{- fail (printf "%s.volume.size is %s, but the volumes have %s: a volume cannot shrink" $component $volume.size $size) }}
    {{- end }}
    {{- if and $set (not $hasOperator) (or (gt $bytes $installed) (ne ($volume.storageClass | default "") (.spec.storageClassName | default ""))) }}
      {{- fail (printf "%s.volume differs from the StatefulSet, whose claims Kubernetes does not change: enlarge the claims, run `kubectl -n %s delete statefulset %s --cascade=orphan`, which leaves the pods running, and upgrade again" $component $namespace $name) }}
    {{- end }}
  {{- end }}

  {{- /* Pods of an unfinished upgrade count, too. The operator asks the image itself. */}}
  {{- $running := list $set }}
  {{- $count := dig "spec" "replicas" 0 $set | default (dig "metadata" "annotations" "rangedb/replicas" 0 $set) | int }}
  {{- range $ordinal := until $count }}
    {{- $running = append $running (lookup "v1" "Pod" $namespace (printf "%s-%d" $name $ordinal)) }}
  {{- end }}
  {{- range $object := $hasOperator | ternary list $running }}
    {{- with dig "metadata" "labels" "app.kubernetes.io/version" "" $object }}
      {{- $pair := lt ($wanted.Compare (semver .)) 0 | ternary (list $wanted (semver .)) (list (semver .) $wanted) }}
      {{- $majors := sub (last $pair).Major (first $pair).Major }}
      {{- $minors := sub (last $pair).Minor (first $pair).Minor }}
      {{- if not (or (and (eq $majors 0) (le $minors 1)) (and (eq $majors 1) (eq (int (last $pair).Minor) 0))) }}
        {{- fail (printf "the image has release %s, but %s has %s: only consecutive releases work together, so install and finalise each one in between" $wanted.Original $object.metadata.name .) }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- /* After an uninstallation, the claims tell how many pods there were. */}}
  {{- range $ordinal := untilStep $count (empty $set | ternary 1000 0) 1 }}
    {{- if not (has (printf "data-%s-%d" $name $ordinal) $claims) }}{{ break }}{{ end }}
    {{- $count = add1 $ordinal | int }}
  {{- end }}
  {{- if and $count (not $hasOperator) }}
    {{- if and (eq $component "storage") (lt $nodes $count) (ne $nodes $loweredTo) }}
      {{- fail (printf "storage.replicas would fall from %d to %d, and the nodes in the last pods may hold replicas: drain them with `admin nodes drain`, then also set storage.drainedTo=%d; or let the operator do it" $count $nodes $nodes) }}
    {{- end }}
    {{- if and (eq $component "server") (lt $nodes $count) (ne $nodes $loweredTo) }}
      {{- fail (printf "server.replicas would fall from %d to %d, and the last pods may hold replicas and be members of placement: remove them with `admin servers remove`, then also set server.removedTo=%d" $count $nodes $nodes) }}
    {{- end }}
    {{- if and (eq $component "placement") (ne $members $count) (not $values.placement.ids) }}
      {{- fail (printf "placement.replicas would change from %d to %d, which does not change the quorum: use `admin placement add` or `remove`, and name the members in placement.ids" $count $members) }}
    {{- end }}
  {{- end }}
  {{- if and (eq $component "placement") $count }}
    {{- $folder := $values.placement.folder | default "placement" }}
    {{- $used := lookup "v1" "ConfigMap" $namespace (printf "%s-folder" $name) | dig "data" "folder" "placement" }}
    {{- $isRecovery := and (dig "metadata" "annotations" "rangedb/replicas" "" $set) (ne $folder "placement") }}
    {{- if and (ne $folder $used) (not $isRecovery) }}
      {{- fail (printf "placement.folder is %s, but the members use %s: only a recovery changes it, while `maintenance` has stopped them" $folder $used) }}
    {{- end }}
  {{- end }}
  {{- with dig "metadata" "annotations" "rangedb/engine" "" $set }}
    {{- if ne . (get $values $component).engine }}
      {{- fail (printf "%s.engine is %s, but the nodes have %s: a data folder keeps its first engine" $component (get $values $component).engine .) }}
    {{- end }}
  {{- end }}
  {{- with dig "metadata" "annotations" "rangedb/tls" "" $set }}
    {{- if ne . $values.tls.mode }}
      {{- fail (printf "tls.mode is %s, but the cluster has %s, and old and new pods could not connect: uninstall the release, which keeps the data, and install it again" $values.tls.mode .) }}
    {{- end }}
  {{- end }}
{{- end }}
