//! Draws a view on a terminal's cells; pure. Everything fits 80 by 24, and the two tables use any further room.

use std::cmp::Reverse;
use std::time::Duration;

use ratatui::buffer::Buffer;
use ratatui::crossterm::event::KeyCode;
use ratatui::layout::Constraint::{self, Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Row, Sparkline, Table, Widget as _, Wrap};

use crate::admin::rate_limits::LimitState;
use crate::monitor::view::{Client, Cluster, Server, State, View};
use crate::monitor::{Point, Repair, Requests, Throughput};
use crate::output::{self, or_dash};
use crate::overview::Cell;

/// The width of the request table, right of the throughput graphs.
const REQUESTS_WIDTH: u16 = 36;
/// The least throughput that fills a graph, so that an idle cluster draws no peaks.
const GRAPH_TOP_MIN: u64 = 1 << 20;

/// The order of both tables. Servers in trouble always come first.
#[derive(Clone, Copy, Debug, Default)]
enum Order {
    #[default]
    Name,
    Throughput,
    Latency,
    Space,
}

/// What the keys have selected.
#[derive(Debug, Default)]
pub(super) struct Screen {
    has_keys: bool,
    order: Order,
    /// Whether the clients have the focus, and most of the rows.
    on_clients: bool,
    /// The first row shown of the table with the focus, and how many fit.
    first: usize,
    page: usize,
}

/// A table whose first column takes the remaining width, and whose others are right-aligned.
struct Listing {
    title: &'static str,
    columns: &'static [(&'static str, u16)],
    rows: Vec<(Vec<String>, Color)>,
}

/// Returns the screen of 80 by 24 as plain text.
pub(super) fn text(view: View) -> Vec<String> {
    let mut buffer = Buffer::empty(Rect::new(0, 0, 80, 24));
    Screen::default().draw(view, &[], &mut buffer);
    lines(&buffer)
}

fn lines(buffer: &Buffer) -> Vec<String> {
    let line = |cells: &[ratatui::buffer::Cell]| {
        let mut line = String::new();
        let mut cells = cells.iter();
        while let Some(cell) = cells.next() {
            line.push_str(cell.symbol());
            // A wide character covers the next cell.
            if Span::raw(cell.symbol()).width() > 1 {
                cells.next();
            }
        }
        line.trim_end().to_owned()
    };
    let mut lines: Vec<String> = buffer.content.chunks(buffer.area.width.max(1).into()).map(line).collect();
    lines.truncate(lines.iter().rposition(|line| !line.is_empty()).map_or(0, |last| last + 1));
    lines
}

impl Screen {
    pub(super) fn interactive() -> Self {
        Self { has_keys: true, ..Self::default() }
    }

    pub(super) fn press(&mut self, key: KeyCode) {
        match key {
            KeyCode::Down | KeyCode::Char('j') => self.first = self.first.saturating_add(1),
            KeyCode::Up | KeyCode::Char('k') => self.first = self.first.saturating_sub(1),
            KeyCode::PageDown | KeyCode::Char(' ') => self.first = self.first.saturating_add(self.page),
            KeyCode::PageUp => self.first = self.first.saturating_sub(self.page),
            KeyCode::Home => self.first = 0,
            KeyCode::End => self.first = usize::MAX,
            KeyCode::Tab => (self.on_clients, self.first) = (!self.on_clients, 0),
            KeyCode::Char('s') => {
                self.first = 0;
                self.order = match self.order {
                    Order::Name => Order::Throughput,
                    Order::Throughput => Order::Latency,
                    Order::Latency => Order::Space,
                    Order::Space => Order::Name,
                };
            }
            _ => {}
        }
    }

    pub(super) fn draw(&mut self, mut view: View, history: &[Point], buffer: &mut Buffer) {
        let [head, activity, tables, foot] =
            Layout::vertical([Length(5), Length(6), Fill(1), Length(1)]).areas(buffer.area);
        self.footer(&view).render(foot, buffer);
        let Some(cluster) = &view.cluster else {
            let lines = vec![Line::from("mooseng top".bold()), health(&view)];
            return Paragraph::new(lines).wrap(Wrap { trim: true }).render(head.union(activity), buffer);
        };
        let lines = vec![title(&view, cluster), health(&view), space(cluster), repair(view.repair)];
        Paragraph::new(lines).render(head, buffer);
        draw_activity(&view.activity.unwrap_or_default(), history, activity, buffer);
        self.sort(&mut view);
        // The cells get at most a third of the rows, with their heading.
        let count = view.cells.len().min(usize::from(tables.height / 3).saturating_sub(1));
        let height = if count == 0 { 0 } else { u16::try_from(count + 1).unwrap_or(0) };
        let [upper, tables] = Layout::vertical([Length(height), Fill(1)]).areas(tables);
        if count > 0 {
            cells(&view.cells).draw(Window::top(count), upper, buffer);
        }
        self.draw_tables([servers(&view.servers), clients(&view.clients)], tables, buffer);
    }

    fn sort(&self, view: &mut View) {
        view.servers.sort_by_key(|server| {
            let key = match self.order {
                Order::Name => 0,
                Order::Throughput => server.throughput.total(),
                Order::Latency => server.requests.p99_us.unwrap_or(0),
                Order::Space => percent_used(server.total_bytes, server.free_bytes).unwrap_or(0),
            };
            (server.urgency(), Reverse(key))
        });
        view.clients.sort_by_key(|client| {
            let operations = client.operations_per_s.map_or(0, |rate| rate.round() as u64);
            match self.order {
                Order::Throughput => Reverse((client.throughput.total(), operations)),
                _ => Reverse((operations, client.throughput.total())),
            }
        });
    }

    /// The table with the focus gets what it needs, but leaves the other a third of the rows.
    fn draw_tables(&mut self, [servers, clients]: [Listing; 2], area: Rect, buffer: &mut Buffer) {
        let (focused, other) = if self.on_clients { (&clients, &servers) } else { (&servers, &clients) };
        // Each table needs one row for its heading.
        let room = usize::from(area.height).saturating_sub(2);
        let reserved_for_other = other.rows.len().min(room / 3);
        self.page = focused.rows.len().min(room - reserved_for_other);
        self.first = self.first.min(focused.rows.len() - self.page);
        let own = Window { first: self.first, count: self.page, has_focus: self.has_keys };
        let others = Window::top(other.rows.len().min(room - self.page));
        let (upper, lower) = if self.on_clients { (others, own) } else { (own, others) };
        let gap = u16::from(upper.count + lower.count < room);
        let height = u16::try_from(upper.count + 1).unwrap_or(u16::MAX);
        let [top, bottom] = Layout::vertical([Length(height), Fill(1)]).spacing(gap).areas(area);
        servers.draw(upper, top, buffer);
        clients.draw(lower, bottom, buffer);
    }

    fn footer(&self, view: &View) -> Line<'static> {
        if let Some(note) = view.notes.first() {
            return Line::from(output::printable(note).yellow());
        }
        let order = match self.order {
            Order::Name => "name",
            Order::Throughput => "throughput",
            Order::Latency => "latency",
            Order::Space => "space used",
        };
        let keys = format!("q quit   s sort (by {order})   Tab servers or clients   arrows scroll");
        if self.has_keys { Line::from(keys.dim()) } else { Line::default() }
    }
}

/// The visible rows of a listing.
#[derive(Clone, Copy)]
struct Window {
    first: usize,
    count: usize,
    has_focus: bool,
}

impl Window {
    fn top(count: usize) -> Self {
        Self { first: 0, count, has_focus: false }
    }
}

impl Listing {
    fn draw(self, Window { first, count, has_focus }: Window, area: Rect, buffer: &mut Buffer) {
        let total = self.rows.len();
        let title = if count < total {
            format!("{} {}-{} of {total}", self.title, first + 1, first + count)
        } else {
            self.title.to_owned()
        };
        let others: u16 = self.columns.iter().map(|(_, width)| width + 1).sum();
        let name_width = usize::from(area.width.saturating_sub(others));
        let row = |cells: Vec<String>| {
            Row::new(cells.into_iter().enumerate().map(|(column, cell)| match column {
                0 => Line::from(shorten(&output::printable(&cell), name_width)),
                _ => Line::from(output::printable(&cell)).right_aligned(),
            }))
        };
        let head = std::iter::once(title).chain(self.columns.iter().map(|(head, _)| (*head).to_owned()));
        let style = if has_focus { Style::new().bold().reversed() } else { Style::new().bold() };
        let rows = self.rows.into_iter().skip(first).take(count).map(|(cells, color)| row(cells).fg(color));
        let widths: Vec<Constraint> =
            std::iter::once(Fill(1)).chain(self.columns.iter().map(|(_, width)| Length(*width))).collect();
        Table::new(rows, widths).header(row(head.collect()).style(style)).render(area, buffer);
    }
}

/// Cuts the middle out of a long name, because names often differ only at their end.
fn shorten(name: &str, width: usize) -> String {
    let length = name.chars().count();
    if length <= width {
        return name.to_owned();
    }
    let kept = width.saturating_sub(1);
    name.chars().take(kept / 2).chain(['…']).chain(name.chars().skip(length - kept.div_ceil(2))).collect()
}

fn title(view: &View, cluster: &Cluster) -> Line<'static> {
    let online = view.servers.iter().filter(|server| server.is_online()).count();
    let leader = cluster.leader.as_deref().map_or_else(|| "none".to_owned(), output::printable);
    let reachable = cluster.voters_reachable;
    let voters = cluster.voters;
    let servers = view.servers.len();
    let nodes = format!("{:.8}, masters {reachable}/{voters}, chunkservers {online}/{servers}", cluster.id);
    Line::from(vec!["cluster ".bold(), format!("{nodes}, leader {leader}").into()])
}

fn health(view: &View) -> Line<'static> {
    let (word, color) = match view.state {
        State::Starting => ("connecting", Color::Reset),
        State::Healthy => ("healthy", Color::Green),
        State::Warning => ("WARNING", Color::Yellow),
        State::Error => ("ERROR", Color::Red),
        State::NoLeader => ("NO LEADER", Color::Red),
        State::Unreachable => ("UNREACHABLE", Color::Red),
    };
    let detail = match view.findings.as_slice() {
        // The count comes first, because the screen may cut the line off.
        [worst, rest @ ..] if view.state != State::NoLeader && !rest.is_empty() => {
            format!("(+{}) {}", rest.len(), worst.message)
        }
        _ => view.headline.clone(),
    };
    Line::from(vec![
        "health  ".bold(),
        word.fg(color).bold(),
        format!(": {}", output::printable(&detail)).into(),
    ])
}

fn space(cluster: &Cluster) -> Line<'static> {
    let free = output::bytes_or_dash(cluster.free_bytes);
    let total = output::bytes_or_dash(cluster.total_bytes);
    let files = output::bytes_or_dash(cluster.file_bytes);
    let inodes = or_dash(cluster.inodes);
    Line::from(vec!["space   ".bold(), format!("{free} free of {total}; {files} in {inodes} inodes").into()])
}

fn repair(repair: Option<Repair>) -> Line<'static> {
    let words = match repair {
        None => "unknown".to_owned(),
        Some(Repair { pending_chunks: 0, .. }) => "none running".to_owned(),
        Some(Repair { pending_chunks, bytes_per_s, eta_s, .. }) => {
            let eta = eta_s.map(|eta| format!(", about {} left", output::duration(Duration::from_secs(eta))));
            let rate = bytes_per_s.map(|rate| format!(", {}/s", output::bytes(rate)));
            format!("{pending_chunks} chunks pending{}{}", rate.unwrap_or_default(), eta.unwrap_or_default())
        }
    };
    Line::from(vec!["repair  ".bold(), words.into()])
}

fn draw_activity(now: &Point, history: &[Point], area: Rect, buffer: &mut Buffer) {
    let [left, right] = Layout::horizontal([Fill(1), Length(REQUESTS_WIDTH)]).spacing(3).areas(area);
    let [head, read, write, _] = Layout::vertical([Length(1), Length(2), Length(2), Fill(1)]).areas(left);
    Line::from("THROUGHPUT".bold()).render(head, buffer);
    let mut graph = |name: &str, rate: fn(&Throughput) -> Option<u64>, color: Color, area: Rect| {
        let [label, plot] = Layout::horizontal([Length(13), Fill(1)]).areas(area);
        let shown = or_dash(rate(&now.throughput).map(|rate| format!("{}/s", output::bytes(rate))));
        Paragraph::new(vec![Line::from(name.fg(color)), Line::from(shown)]).render(label, buffer);
        // The newest sample is at the right edge.
        let newest = history.iter().rev().map(|point| rate(&point.throughput).unwrap_or(0));
        let mut rates: Vec<u64> = newest.chain(std::iter::repeat(0)).take(plot.width.into()).collect();
        rates.reverse();
        let top = rates.iter().copied().fold(GRAPH_TOP_MIN, u64::max);
        Sparkline::default().data(rates).max(top).style(color).render(plot, buffer);
    };
    graph("read", |sample| sample.read_bytes_per_s, Color::Cyan, read);
    graph("write", |sample| sample.written_bytes_per_s, Color::Magenta, write);
    let row = |(name, requests): (&str, Requests)| {
        (
            vec![name.to_owned(), per_second(requests), latency(requests.p50_us), latency(requests.p99_us)],
            Color::Reset,
        )
    };
    let rows =
        [("metadata", now.metadata), ("read", now.read), ("write", now.write), ("sync", now.sync)].map(row);
    let listing =
        Listing { title: "REQUESTS", columns: &[("PER S", 8), ("P50", 8), ("P99", 8)], rows: rows.into() };
    listing.draw(Window::top(4), right, buffer);
}

fn servers(servers: &[Server]) -> Listing {
    let row = |server: &Server| {
        let has_failed_disk = server.state == "up" && server.disks_failed > Some(0);
        let cells = vec![
            server.name.clone(),
            if has_failed_disk { "disk failed" } else { server.state }.to_owned(),
            or_dash(percent_used(server.total_bytes, server.free_bytes).map(|percent| format!("{percent}%"))),
            or_dash(server.throughput.read_bytes_per_s.map(output::bytes)),
            or_dash(server.throughput.written_bytes_per_s.map(output::bytes)),
            per_second(server.requests),
            latency(server.requests.p99_us),
        ];
        let color = match server.state {
            _ if !server.is_online() || has_failed_disk => Color::Red,
            "up" => Color::Reset,
            _ => Color::Yellow,
        };
        (cells, color)
    };
    let columns = &[("STATE", 11), ("USED", 4), ("SENT/S", 10), ("RECEIVED/S", 10), ("REQ/S", 6), ("P99", 8)];
    Listing { title: "SERVERS", columns, rows: servers.iter().map(row).collect() }
}

fn cells(cells: &[Cell]) -> Listing {
    let row = |cell: &Cell| {
        let color = match cell.state {
            "up" => Color::Reset,
            "no-leader" => Color::Red,
            _ => Color::Yellow,
        };
        let leader = or_dash(cell.leader.clone());
        let inodes = or_dash(cell.inodes.map(|count| count.to_string()));
        let size = or_dash(cell.file_bytes.map(output::bytes));
        // The size of a mirror says less than the age of its recovery point (RPO), so the column shows that.
        let size = cell
            .replication
            .as_ref()
            .filter(|replication| !replication.primary)
            .map_or(size, |replication| format!("RPO {}", or_dash(replication.age())));
        (
            vec![
                cell.path.clone(),
                cell.state.into(),
                cell.region.clone(),
                leader,
                cell.votes(),
                inodes,
                size,
            ],
            color,
        )
    };
    let columns = &[("STATE", 9), ("REGION", 9), ("LEADER", 12), ("VOTERS", 6), ("INODES", 10), ("SIZE", 10)];
    Listing { title: "CELLS", columns, rows: cells.iter().map(row).collect() }
}

fn clients(clients: &[Client]) -> Listing {
    let has_limits = clients.iter().any(|client| client.limit_state != LimitState::Unlimited);
    let row = |client: &Client| {
        let mut cells = vec![
            client.name.clone(),
            client.state.clone(),
            or_dash(client.open_files.map(|count| count.to_string())),
            or_dash(client.operations_per_s.map(|rate| format!("{rate:.0}"))),
            or_dash(client.throughput.read_bytes_per_s.map(output::bytes)),
            or_dash(client.throughput.written_bytes_per_s.map(output::bytes)),
        ];
        if has_limits {
            cells.push(client.limit_state.word().into());
        }
        let is_normal = client.state == "active" && client.limit_state != LimitState::Ignored;
        (cells, if is_normal { Color::Reset } else { Color::Yellow })
    };
    let all = &[("STATE", 12), ("OPEN", 6), ("OPS/S", 7), ("READ/S", 10), ("WRITE/S", 10), ("LIMIT", 9)];
    // Without limits, the names get the room of that column.
    let columns = if has_limits { &all[..] } else { &all[..all.len() - 1] };
    Listing { title: "CLIENTS", columns, rows: clients.iter().map(row).collect() }
}

fn percent_used(total: Option<u64>, free: Option<u64>) -> Option<u64> {
    let total = total?;
    let free = free?;
    (total > 0).then(|| (total.saturating_sub(free) as f64 * 100.0 / total as f64).round() as u64)
}

fn per_second(requests: Requests) -> String {
    or_dash(requests.per_s.map(|rate| format!("{rate:.0}")))
}

fn latency(us: Option<u64>) -> String {
    or_dash(us.map(|us| match us {
        0..1000 => format!("{us} us"),
        1000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 200 busy servers, of which one is down, and 90 clients.
    fn crowded() -> View {
        let throughput =
            |rate| Throughput { read_bytes_per_s: Some(rate), written_bytes_per_s: Some(1023 << 20) };
        let server = |id: u32| Server {
            name: format!("storage-node.hall-4.example.org-{id}"),
            state: if id == 150 { "down" } else { "up" },
            throughput: throughput(id.into()),
            ..Server::default()
        };
        let client = |id| Client { name: format!("client-{id}\u{1b}[2J"), ..Client::default() };
        let servers = (1..=200).map(server).collect();
        let clients = (1..=90).map(client).collect();
        View { cluster: Some(Cluster::default()), servers, clients, ..View::default() }
    }

    fn shown(screen: &mut Screen, width: u16, height: u16) -> String {
        let mut buffer = Buffer::empty(Rect::new(0, 0, width, height));
        screen.draw(crowded(), &[Point::default(); 3], &mut buffer);
        lines(&buffer).join("\n")
    }

    #[test]
    fn crowded_cluster_fits_and_shows_trouble_first() {
        let screen = shown(&mut Screen::interactive(), 80, 24);
        for part in
            ["chunkservers 199/200", "SERVERS 1-7 of 200", "CLIENTS 1-3 of 90", "1023.0 MiB", "q quit"]
        {
            assert!(screen.contains(part), "{part}:\n{screen}");
        }
        let first = screen.lines().skip_while(|line| !line.starts_with("SERVERS")).nth(1).unwrap();
        assert!(first.contains("org-150") && first.contains("down"), "{first}");
        assert!(screen.contains("client-1\\x1b[2J") && !screen.contains('\u{1b}'), "{screen}");
    }

    #[test]
    fn keys_reach_every_row() {
        let mut screen = Screen::interactive();
        let mut after = |key| {
            screen.press(key);
            shown(&mut screen, 80, 24)
        };
        assert!(after(KeyCode::End).contains("SERVERS 194-200 of 200"));
        assert!(after(KeyCode::PageUp).contains("SERVERS 187-193 of 200"));
        assert!(after(KeyCode::Char('s')).contains("org-200"), "the busiest server");
        assert!(after(KeyCode::Tab).contains("CLIENTS 1-7 of 90"));
        assert!(after(KeyCode::Down).contains("CLIENTS 2-8 of 90"));
    }

    #[test]
    fn any_size_can_be_drawn() {
        for (width, height) in [(0, 0), (1, 1), (20, 5), (79, 13), (40, 15)] {
            assert!(shown(&mut Screen::interactive(), width, height).lines().count() <= height.into());
        }
        assert!(!shown(&mut Screen::interactive(), 100, 310).contains(" of 200"), "all rows fit");
    }
}
