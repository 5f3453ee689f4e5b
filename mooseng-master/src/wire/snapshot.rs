//! Transfers snapshots over a connection. Each frame is acknowledged once it is consumed.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::StoreView;
use mooseng_protocol::pb;
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::CellId;
use prost::Message as _;

use super::{message_to_wire, read_cell, read_message};
use crate::raft::Message;
use crate::snapshot::{Ending, Sent, SnapshotError, SnapshotFrame, frames};

/// Reply timeout per frame; the receiver may have to sync a table of a few MiB to a slow disk. It also bounds the wait
/// of a master that is stopping.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Row bytes per frame to a distant master, since each frame costs a round trip.
const DISTANT_FRAME_BYTES: usize = 4 << 20;

/// Sends all rows of `view`; the receiver processes `message` once it has them. Blocks until the receiver has made them
/// durable, so it needs its own thread. `throttle` receives the size of each acknowledged row frame, may sleep to throttle
/// the transfer, and returns whether to continue.
pub(crate) fn send(
    stream: &mut FrameStream,
    cell: CellId,
    view: &dyn StoreView,
    message: Message,
    is_distant: bool,
    throttle: &dyn Fn(usize) -> bool,
) -> Result<Sent, SnapshotError> {
    // `rows` counts those that the receiver has acknowledged. `frame_bytes` is the size of `unsent`.
    let mut rows = 0;
    let mut unsent = pb::SnapshotRows::default();
    let mut frame_bytes = 0;
    frames(cell, view, message, &mut |frame| {
        let end = match frame {
            SnapshotFrame::Begin(cell, message) => {
                let message = Some(message_to_wire(message));
                let cell = cell.raw().into();
                let sent = stream.call(&pb::SnapshotBegin { message, cell }, &[], REPLY_TIMEOUT);
                return sent.map(drop).map_err(|source| SnapshotError::Call { rows, source });
            }
            SnapshotFrame::Rows(part) => {
                let part = part.into_iter().map(|(key, value)| pb::SnapshotRow { key, value });
                let first_new = unsent.rows.len();
                unsent.rows.extend(part);
                frame_bytes += unsent.rows[first_new..].iter().map(|row| row.encoded_len()).sum::<usize>();
                None
            }
            SnapshotFrame::End(Ending { rows, hash }) => Some(pb::SnapshotEnd { rows, hash }),
        };
        // Rows for a distant master are collected into large frames. A near one gets each batch at once.
        let is_due = !is_distant || end.is_some() || frame_bytes >= DISTANT_FRAME_BYTES;
        if is_due && !unsent.rows.is_empty() {
            let part = std::mem::take(&mut unsent);
            stream.call(&part, &[], REPLY_TIMEOUT).map_err(|source| SnapshotError::Call { rows, source })?;
            rows += part.rows.len() as u64;
            frame_bytes = 0;
            if !throttle(part.rows.iter().map(|row| row.key.len() + row.value.len()).sum()) {
                return Err(SnapshotError::Stopped);
            }
        }
        if let Some(end) = end {
            stream.call(&end, &[], REPLY_TIMEOUT).map_err(|source| SnapshotError::Call { rows, source })?;
        }
        Ok(())
    })
}

/// Decodes a snapshot frame of this kind.
pub fn read(kind: u16, body: Bytes) -> Result<SnapshotFrame, CallError> {
    let bad = |error: &dyn std::fmt::Display| CallError::Rejected { message: error.to_string() };
    match kind {
        pb::SnapshotBegin::KIND => {
            let begin = pb::SnapshotBegin::decode(body).map_err(|error| bad(&error))?;
            // A missing message becomes an empty one, which the receiver rejects.
            let message = begin.message.map(read_message).transpose().map_err(|error| bad(&error))?;
            let cell = read_cell(begin.cell).map_err(|error| bad(&error))?;
            Ok(SnapshotFrame::Begin(cell, message.unwrap_or_default()))
        }
        pb::SnapshotRows::KIND => {
            let rows = pb::SnapshotRows::decode(body).map_err(|error| bad(&error))?;
            Ok(SnapshotFrame::Rows(rows.rows.into_iter().map(|row| (row.key, row.value)).collect()))
        }
        pb::SnapshotEnd::KIND => {
            let pb::SnapshotEnd { rows, hash } =
                pb::SnapshotEnd::decode(body).map_err(|error| bad(&error))?;
            Ok(SnapshotFrame::End(Ending { rows, hash }))
        }
        kind => Err(bad(&format!("{} is not a snapshot frame", rpc::name(kind)))),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::net::{Ipv4Addr, TcpListener};

    use mooseng_meta::MetaStore as _;
    use mooseng_protocol::frame::{FLAG_REPLY, Frame, Header};
    use mooseng_protocol::transport::Socket;
    use mooseng_types::format_version::SUPPORTED;

    use super::*;
    use crate::snapshot::testing::{Rows, all_rows, message, store};
    use crate::snapshot::{Received, SnapshotReceiver};
    use crate::store::{FjallStore, IncomingStore};

    const SOON: Duration = Duration::from_secs(5);

    /// Replies to snapshot frames on `stream` until one is rejected or the snapshot is complete.
    fn serve(stream: FrameStream, sink: IncomingStore) -> Result<Received<FjallStore>, SnapshotError> {
        let (mut reader, mut writer) = stream.split();
        let mut sink = Some(sink);
        let mut receiving = None;
        loop {
            let Frame { header, body, .. } = reader.receive().unwrap();
            let mut done = None;
            let outcome = match read(header.kind, body).unwrap() {
                SnapshotFrame::Begin(_, begin) => {
                    SnapshotReceiver::begin(begin, sink.take().unwrap(), SUPPORTED)
                        .map(|begun| receiving = Some(begun))
                }
                SnapshotFrame::Rows(rows) => receiving.as_mut().unwrap().rows(rows),
                SnapshotFrame::End(end) => receiving.take().unwrap().end(end).map(|whole| done = Some(whole)),
            };
            outcome?;
            let header = Header { flags: FLAG_REPLY, deadline_ms: 0, ..header };
            writer.send(header, &pb::Empty::default(), &[]).unwrap();
            if let Some(whole) = done {
                return Ok(whole);
            }
        }
    }

    #[test]
    fn snapshot_transfers_over_socket() {
        assert_eq!([transfer(false) > 16, transfer(true) == 2], [true; 2], "few frames for a distant master");
    }

    /// Transfers 6 MB, and returns the number of row frames.
    fn transfer(is_distant: bool) -> usize {
        let rows: Rows = (0..200u8).map(|number| (vec![b'x', number], vec![number; 30_000].into())).collect();
        let from = store(&rows);
        let data = tempfile::tempdir().unwrap();
        let sink = IncomingStore::begin(&data.path().join("store-1")).unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let throttled = RefCell::new(Vec::new());
        let (sent, received) = std::thread::scope(|scope| {
            let receiver = scope.spawn(|| {
                serve(FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap(), sink)
            });
            let mut stream = FrameStream::new(Socket::connect(address, SOON).unwrap()).unwrap();
            let throttle = |bytes| {
                throttled.borrow_mut().push(bytes as u64);
                true
            };
            let sent = send(&mut stream, CellId::ROOT, &*from.view(), message(70), is_distant, &throttle);
            (sent.unwrap(), receiver.join().unwrap().unwrap())
        });
        assert_eq!((sent.rows, sent.bytes), (received.rows, received.bytes));
        assert_eq!(throttled.borrow().iter().sum::<u64>(), sent.bytes);
        let mut wanted = all_rows(&*from.view());
        let (key, value) = mooseng_meta::base_row(70, 3);
        wanted.insert(key.to_vec(), value);
        assert!(all_rows(&*received.store.view()) == wanted);
        throttled.into_inner().len()
    }

    /// Sends to a receiver that disconnects after two frames.
    fn send_in_vain(throttle: &dyn Fn(usize) -> bool) -> Result<Sent, SnapshotError> {
        let rows: Rows = (0..100u8).map(|number| (vec![b'x', number], vec![number; 20_000].into())).collect();
        let from = store(&rows);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut reader, mut writer) =
                    FrameStream::new(Socket::accepted(listener.accept().unwrap().0)).unwrap().split();
                for _ in 0..2 {
                    let header =
                        Header { flags: FLAG_REPLY, deadline_ms: 0, ..reader.receive().unwrap().header };
                    writer.send(header, &pb::Empty::default(), &[]).unwrap();
                }
            });
            let mut stream = FrameStream::new(Socket::connect(address, SOON).unwrap()).unwrap();
            send(&mut stream, CellId::ROOT, &*from.view(), message(70), false, throttle)
        })
    }

    #[test]
    fn disconnect_error_reports_progress() {
        let result = send_in_vain(&|_| true);
        assert!(matches!(result, Err(SnapshotError::Call { rows: 1.., .. })), "{result:?}");
    }

    #[test]
    fn stopping_master_aborts_transfer() {
        let result = send_in_vain(&|_| false);
        assert!(matches!(result, Err(SnapshotError::Stopped)), "{result:?}");
    }
}
