//! A master that knows the cell map but no leader of the root cell, and a [`World`] for each other cell.

use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use mooseng_protocol::pb;
use mooseng_protocol::principal::Keyring;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{FrameStream, Socket};
use mooseng_types::{CellId, FormatVersion};

use super::{CLUSTER_KEY, Node, World, reply, reply_with};

#[derive(Clone, Default)]
pub(crate) struct MapMaster(Arc<Mutex<pb::CellMap>>);

impl MapMaster {
    /// Starts the master and returns its address.
    pub(crate) fn listen(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, master) = (listener.local_addr().unwrap().to_string(), self.clone());
        std::thread::spawn(move || {
            while let Ok((socket, _)) = listener.accept() {
                let master = master.clone();
                std::thread::spawn(move || master.serve(FrameStream::new(Socket::accepted(socket)).unwrap()));
            }
        });
        address
    }

    fn serve(&self, mut stream: FrameStream) {
        let level_highest = FormatVersion::CELLS.raw().into();
        let greet = |_: &pb::Hello| Ok(pb::HelloReply { level_highest, ..Default::default() });
        if stream.welcome(&Keyring::derive(&CLUSTER_KEY), mooseng_env::nonce(), greet).is_err() {
            return;
        }
        while let Ok(frame) = stream.reader().receive() {
            let result = match frame.header.kind {
                pb::ListCellsRequest::KIND => reply(&*self.0.lock().unwrap()),
                _ => Err(CallError::NotLeader { leader: None }),
            };
            reply_with(stream.writer(), &frame, result, &[]);
        }
    }

    /// Lists a cell with one master, or moves it to that master.
    pub(crate) fn place(&self, cell: CellId, address: String) {
        self.remove(cell);
        let masters = vec![pb::CellMaster { address, voter: true, ..Default::default() }];
        let cell = cell.raw().into();
        self.0.lock().unwrap().cells.push(pb::CellInfo {
            cell,
            junction: cell,
            masters,
            ..Default::default()
        });
    }

    pub(crate) fn remove(&self, cell: CellId) {
        let mut map = self.0.lock().unwrap();
        map.index += 1;
        map.cells.retain(|listed| listed.cell != u32::from(cell.raw()));
    }

    /// Starts and lists a cell with two chunkservers.
    pub(crate) fn add(&self, cell: CellId) -> Arc<World> {
        let (world, root) = (World::new(2), cell.root().raw());
        let mut state = world.state();
        let attr = pb::Attr { inode: root, ..state.nodes[&1].attr };
        state.nodes.insert(root, Node { attr, ..Node::default() });
        state.next += root;
        drop(state);
        self.place(cell, world.master());
        world
    }
}
