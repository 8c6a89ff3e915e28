// The documents that the gateway sends to the pages, for the type checker.

/** overview.rs */
interface Overview {
  findings: Finding[];
  /** Null without placement's leader. */
  cluster: Cluster | null;
  processes: Process[];
  servers: Server[];
}

/** One process of the operating system. */
interface Server {
  /** True for a `server` or `dev`. */
  is_combined: boolean;
  responds: boolean;
  /** Positions in `processes`. */
  parts: number[];
}

interface Finding {
  severity: "critical" | "warning" | "note";
  rule: string;
  problem: string;
  remedy: string;
}

interface Cluster {
  id: string;
  members: { id: number; role: string }[];
  nodes: StorageNode[];
  ranges: number;
  /** Of the measured ranges; null if there is none. */
  size_bytes: number | null;
  measured_ranges: number;
  moves: { range_id: number; description: string; reason: string }[];
  move_count: number;
  blocked: string[];
  blocked_count: number;
}

interface StorageNode {
  id: number;
  locality: string[];
  state: string;
  replicas: number;
  leaders: number;
  /** Null until the node has reported it to the present leader of placement. */
  disk: Disk | null;
  tier: string;
  /** Empty until the node has reported it. */
  engine: string;
  /** 0 if the node syncs every write. */
  sync_interval_ms: number;
  rejoining_replicas: number;
}

interface Disk {
  used_bytes: number;
  capacity_bytes: number;
  state: string;
}

interface Process {
  kind: "placement" | "node" | "gateway";
  id: number;
  address: string;
  /** Null if the process does not respond. */
  figures: Figures | null;
}

interface Figures {
  /** Servers with the same one share memory, processor time and counters. */
  process: string;
  release: string;
  /** Empty if its release is older. */
  http_address: string;
  is_ready: boolean;
  is_encrypted: boolean;
  uptime_ms: number;
  memory_bytes: number | null;
  connections: number | null;
  cpu_seconds: number | null;
  /** The use of its fullest limit, from 0 to 1. */
  busy: number | null;
  reads: Durations;
  writes: Durations;
  /** Reads, writes and all others. */
  requests: number;
  failures: number;
}

interface Durations {
  count: number;
  /** Seconds, and the number of requests that took at most so long. */
  buckets: [number, number][];
}

/** range_map.rs */
interface RangeMap {
  total: number;
  first: number;
  count: number;
  nodes: number[];
  lost_nodes: number[];
  groups: RangeGroup[];
  notable: RangeGroup[];
}

interface RangeGroup {
  first: number;
  count: number;
  id: number;
  start_base64: string;
  end_base64: string;
  condition: "healthy" | "moving" | "replica_lags" | "replica_lost" | "no_leader" | "no_majority";
  /** Of the measured ranges. */
  size_bytes: number;
  measured_ranges: number;
  reads: number;
  writes: number;
  /** Keys in base64, each with the thousandths of the load before it. */
  load_quantiles: [string, number][];
  /** By node: replicas and leaders. */
  replicas: Record<string, [number, number]>;
}

/** backups.rs */
interface Backups {
  restorable_age_ms: number | null;
  warnings: string[];
  jobs: BackupJob[];
}

interface BackupJob {
  id: string;
  kind: string;
  state: "running" | "succeeded" | "failed" | "cancelled";
  url: string;
  /** Of a schedule: its last full backup. 0 if there is none, as for `log_until_ms`. */
  moment_ms: number;
  log_until_ms: number;
  message: string;
  error: string;
  done_bytes: number;
  total_bytes: number;
  closed_prefix_base64: string | null;
}

/** replication.rs */
interface Replication {
  links: ReplicationLink[];
  exports: ReplicationExport[];
}

interface ReplicationLink {
  name: string;
  prefix_base64: string;
  endpoints: string[];
  state: "copying" | "following" | "joining" | "paused" | "needs_resync" | "promoting" | "promoted";
  two_way: boolean;
  closed: boolean;
  source_version: string;
  lag_ms: number;
  copied_bytes: number;
  total_bytes: number;
  error: string;
}

interface ReplicationExport {
  name: string;
  prefix_base64: string;
  target_cluster_id: string;
  /** Null if the hold has expired. */
  held_age_ms: number | null;
  frozen: boolean;
}

/** The documents of REST (docs/reference/rest.md). */
interface WhoAmI {
  identity: string;
  grants: string[];
}

interface KeyEntry {
  key?: string;
  key_base64?: string;
  version: string;
}

interface KeyPage {
  entries: KeyEntry[];
  version: string;
  cursor?: string;
}

interface KeyChange extends KeyEntry {
  kind: "put" | "delete" | "expire" | "delete_range";
  end?: string;
  end_base64?: string;
}

interface QueryStatistics {
  rows_examined: number;
  ranges: number;
  indexes: string[];
}

/** conflicts.rs */
interface Conflicts {
  keys: ContendedKey[];
  missing_node_ids: number[];
}

interface ContendedKey {
  key_base64: string;
  conflicts: number;
}

/** costs.rs */
interface Costs {
  callers: CallCost[];
  prefixes: CallCost[];
  total_cost: number;
  gateways: number;
  missing_gateways: string[];
}

interface CallCost {
  caller: string;
  operation: string;
  prefix_base64: string;
  requests: number;
  rows_examined: number;
  size_bytes: number;
  cost: number;
}

/** events.rs */
interface RecentEvents {
  events: ClusterEvent[];
  unread: string[];
}

interface ClusterEvent {
  time: string;
  level: "INFO" | "WARN" | "ERROR";
  message: string;
  details: string;
  sources: string[];
}

/** indexes.rs */
interface IndexStatus {
  name: string;
  prefix_base64: string;
  fields: string[];
  is_ready: boolean;
  replicas: number;
  ready_replicas: number;
  down_replicas: number;
  problems: string[];
}
