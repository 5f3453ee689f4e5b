// The reply of `api/view`. It mirrors src/monitor/view.rs; a figure is null while it is unknown.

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
}
