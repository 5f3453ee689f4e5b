// The replies of `api/`. They mirror src/monitor/view.rs and src/web/tabs; a figure is null while it is unknown.

export type Rate = number | null;
export type Percentile = "p50_us" | "p99_us";
export type Tone = "ok" | "warning" | "error" | "neutral";

export interface Requests {
  per_s: Rate;
  p50_us: number | null;
  p99_us: number | null;
}

export interface Throughput {
  read_bytes_per_s: Rate;
  written_bytes_per_s: Rate;
}

export interface Point extends Throughput {
  unix_ms: number;
  metadata: Requests;
  read: Requests;
  write: Requests;
  sync: Requests;
}

export interface Cluster {
  id: string;
  tls: string;
  leader: string | null;
  voters: number;
  voters_reachable: number;
  failures_survived: number;
  total_bytes: number | null;
  free_bytes: number | null;
  file_bytes: number | null;
  inodes: number | null;
  chunks: number | null;
  sessions: number | null;
}

export interface Finding {
  id: string;
  severity: "warning" | "error";
  what: string;
  action: string;
  command: string;
}

export interface Master {
  name: string;
  role: string;
  region: string;
  address: string;
  lag_entries: number | null;
  requests: Requests;
}

export interface Disk {
  path: string;
  state: string;
  total_bytes: number;
  free_bytes: number;
  copies: number;
  problems: string[];
  read_bytes_per_s: number | null;
  written_bytes_per_s: number | null;
  latency_us: number | null;
  errors: number | null;
  free_inodes: number | null;
}

export interface Server extends Throughput {
  name: string;
  state: string;
  region: string;
  address: string;
  labels: string[];
  total_bytes: number | null;
  free_bytes: number | null;
  copies: number | null;
  disks_failed: number | null;
  requests: Requests;
  disks: Disk[];
}

export interface Client extends Throughput {
  name: string;
  state: string;
  address: string;
  open_files: number | null;
  operations_per_s?: Rate;
  limit_state?: "unlimited" | "limited" | "throttled" | "ignored";
}

export interface Chunks {
  matrix: { wanted: number; live: number; chunks: number }[];
  conditions: { condition: string; chunks: number }[];
  complete: boolean;
}

export interface Repair {
  pending_chunks: number;
  chunks_per_s: Rate;
  eta_s: number | null;
}

export interface Regions {
  state: string;
  degraded: string | null;
  leader_region: string | null;
  regions: {
    name: string;
    holds_data: boolean;
    voters: number;
    voters_reachable: number;
    servers: number;
    servers_up: number;
  }[];
  links: { from: string; to: string; state: string; rtt_us: number | null }[];
}

export interface Cell {
  cell: number;
  path: string;
  region: string;
  state: string;
  leader: string | null;
  voters: number;
  voters_reachable: number | null;
  inodes: number | null;
  chunks: number | null;
  file_bytes: number | null;
  replication: { primary: boolean; state: string; recovery_point_age_ms: number | null; shared?: { conflicts: number; tombstones: number } } | null;
}

export interface FileAtRisk {
  file: string;
  condition: string;
}

export interface View {
  state: "starting" | "healthy" | "warning" | "error" | "no-leader" | "unreachable";
  /** The cause of the state. */
  headline: string;
  /** How safe the data is. */
  summary: string;
  notes: string[];
  findings: Finding[];
  cluster: Cluster | null;
  activity: Point | null;
  masters: Master[];
  servers: Server[];
  clients: Client[];
  chunks: Chunks | null;
  repair: Repair | null;
  regions: Regions | null;
  cells: Cell[];
}

export interface Reply extends View {
  interval_ms: number;
  history_points_max: number;
  history: Point[];
  files_at_risk: FileAtRisk[];
  backup: BackupState | null;
  paths_withheld: boolean;
}

export interface BackupState {
  age_s: number | null;
  created_ns: number | null;
  copies: number;
  state: string;
  interval_s: number;
  problem: string | null;
}

export interface Peaks {
  from_unix_ms: number;
  to_unix_ms: number;
  step_ms: number;
  peaks: Point[];
}

/** What the reply of every tab has. With an error, it has nothing else. */
export interface Content {
  unix_ms: number;
  notes: string[];
  error: string | null;
}

export interface Totals {
  path: string;
  files: number;
  directories: number;
  length_bytes: number;
  allocated_bytes: number;
  stored_bytes: number;
}

export interface Directories {
  directory: Totals;
  entries: (Totals & { name: string; is_directory: boolean })[];
  entries_read: number;
  next_cookie: string | null;
}

/** A row about a directory, which may have left that path. */
export interface Placed {
  path: string;
  cell: number;
  has_moved: boolean;
}

export interface Quota extends Omit<Placed, "path"> {
  kind: string;
  id: number;
  path: string | null;
  state: string;
  counts: string;
  used_bytes: number;
  soft_bytes: number | null;
  hard_bytes: number | null;
  used_inodes: number;
  soft_inodes: number | null;
  hard_inodes: number | null;
  grace_left_s: number | null;
}

export interface Class {
  name: string;
  description: string;
  keep: string;
  create?: string;
  archive?: string;
  trash?: string;
  trash_retention_s: number;
  objects: number | null;
  states: { state: string; fulfilled: boolean; losses_survived: number; warnings: string[] }[];
}

export interface Snapshots {
  snapshots: (Placed & { name: string; origin: string; created_ns: number; files: number; length_bytes: number; held_bytes: number })[];
  schedules: (Placed & Record<"every_s" | "last" | "hourly" | "daily" | "weekly" | "monthly", number>)[];
}

export interface Backup {
  id: string;
  created_ns: number;
  cells: number[];
  length_bytes: number;
  copies: string[];
}

export interface Exports {
  client_key: string;
  exports: {
    name: string;
    path: string;
    cell: number;
    read_only: boolean;
    squash: string;
    anon_uid: number;
    anon_gid: number;
    networks: string[];
    state: string;
  }[];
}

export interface Gateways {
  gateways: string[];
  keys: { access_key: string; export: string; uid: number; gid: number; created_ns: number }[];
}

export interface ClusterEvent {
  cell: number;
  time_ns: number;
  kind: string;
  subject: string;
  message: string;
  /** The message, with paths in place of the inode numbers that the leader could name. */
  description: string;
  actor: string;
}

export interface Versions {
  versions: { mixed: boolean; running: Record<string, { masters: string[]; chunkservers: string[]; mounts: number }> };
  format_version: number;
}
