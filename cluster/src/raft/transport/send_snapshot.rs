//! Sender of snapshots to other nodes, as a stream of blocks.

use std::{future::Future, io, sync::Arc, time::Duration};

use openraft::{
    errors::{NetworkError, ReplicationClosed, StreamingError},
    raft::SnapshotResponse,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use weir_core::{
    NodeId,
    blob::STREAM_BUFFER_BYTES,
    blocking,
    disk::{DiskFile, read_exact_at},
};
use weir_proto::cluster::SnapshotChunk;

use super::{
    messages::StreamHeader,
    peer::{Peer, rpc_error},
};
use crate::raft::{
    codec,
    snapshot::{Snapshot, SnapshotData},
    types::{TypeConfig, Vote},
};

/// Deadline of a receiver for the next block of a snapshot, and in the end for making
/// it durable. It fills its rows while blocks come: what is on the way, in
/// the windows of the connection, is some seconds of that.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Most blocks between the file and the socket.
const BLOCKS_AHEAD: usize = 4;

impl Peer {
    /// Sends a snapshot of this node's own as a stream of blocks.
    pub(crate) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Own(kept) = snapshot.snapshot else {
            let error = io::Error::other("only a snapshot that this node made can be sent");
            return Err(StreamingError::Network(NetworkError::new(&error)));
        };
        let (blocks, to_send) = mpsc::channel(BLOCKS_AHEAD);
        let snapshots = &self.network.shared.nodes.snapshots;
        let len = kept.len;
        let opening = snapshots.clone();
        let file = blocking::run(move || opening.open_file(&kept))
            .await
            .map_err(io::Error::other)
            .flatten()
            .map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let head = codec::encode(&StreamHeader {
            vote,
            meta: snapshot.meta,
        });
        // Bounded by the pace at which blocks are taken.
        let sending = self.network.send_raft(
            self.to,
            &self.first_address,
            Duration::MAX,
            ReceiverStream::new(to_send),
            |mut peer, message| async move {
                let response = peer.install_snapshot(message).await;
                if response
                    .as_ref()
                    .is_err_and(|status| status.code() == Code::DataLoss)
                {
                    snapshots.request_check();
                }
                response
            },
        );
        let stalled = async {
            let read = read_blocks(file, len, head, blocks).await;
            if read.is_ok() {
                tokio::time::sleep(SNAPSHOT_TIMEOUT).await;
            }
            let why = io::Error::new(
                io::ErrorKind::TimedOut,
                "the receiver stopped accepting the snapshot",
            );
            read.err().unwrap_or(why)
        };
        let response = tokio::select! {
            biased;
            response = sending => response,
            error = stalled => {
                tracing::warn!(%error, to = %NodeId(self.to), "cannot send a whole snapshot");
                return Err(StreamingError::Network(NetworkError::new(&error)));
            }
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        response
            .and_then(|response| codec::decode(&response.data))
            .map_err(|error| rpc_error(error).into())
    }
}

/// Reads a snapshot file in blocks, after its header, until nobody takes them.
async fn read_blocks(
    file: Arc<dyn DiskFile>,
    len: u64,
    head: Vec<u8>,
    blocks: mpsc::Sender<SnapshotChunk>,
) -> io::Result<()> {
    let first = SnapshotChunk {
        head: head.into(),
        ..SnapshotChunk::default()
    };
    let mut is_taken = is_taken_in_time(&blocks, first).await?;
    let mut offset = 0;
    while is_taken && offset < len {
        let file = Arc::clone(&file);
        let want = STREAM_BUFFER_BYTES.min((len - offset) as usize);
        let reading = move || read_exact_at(&*file, want, offset);
        let data = blocking::run(reading).await.map_err(io::Error::other)??;
        offset += data.len() as u64;
        let block = SnapshotChunk {
            data: data.into(),
            ..SnapshotChunk::default()
        };
        is_taken = is_taken_in_time(&blocks, block).await?;
    }
    Ok(())
}

/// Passes a block to the connection; `false` if the call has ended, which returns the
/// reason itself.
async fn is_taken_in_time(
    blocks: &mpsc::Sender<SnapshotChunk>,
    block: SnapshotChunk,
) -> io::Result<bool> {
    let sent = timeout(SNAPSHOT_TIMEOUT, blocks.send(block)).await;
    Ok(sent?.is_ok())
}
