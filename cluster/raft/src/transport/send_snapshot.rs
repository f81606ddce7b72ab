//! Sends snapshots to other nodes, as a stream of blocks.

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
use crate::{
    codec,
    snapshot::{Snapshot, SnapshotData},
    types::{TypeConfig, Vote},
};

/// Time allowed for the receiver to accept the next block of a snapshot, and finally to make it
/// durable. The receiver fills its database as blocks arrive, and the data buffered in the
/// connection's flow-control windows takes several seconds to process.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of blocks buffered between the file and the socket.
const BLOCKS_AHEAD: usize = 4;

impl Peer {
    /// Sends a locally built snapshot as a stream of blocks.
    pub(crate) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Own(stored) = snapshot.snapshot else {
            let error = io::Error::other("only a snapshot that this node made can be sent");
            return Err(StreamingError::Network(NetworkError::new(&error)));
        };
        let (blocks, to_send) = mpsc::channel(BLOCKS_AHEAD);
        let snapshots = &self.network.shared.nodes.snapshots;
        let len = stored.len;
        let opening = snapshots.clone();
        let file = blocking::run(move || opening.open_file(&stored))
            .await
            .map_err(io::Error::other)
            .flatten()
            .map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let head = codec::encode(&StreamHeader {
            vote,
            meta: snapshot.meta,
        });
        let network = self.network.for_snapshots();
        // The call has no overall deadline. Each block has its own timeout instead.
        let sending = network.send_raft(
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
            let timeout_error = io::Error::new(
                io::ErrorKind::TimedOut,
                "the receiver stopped accepting the snapshot",
            );
            read.err().unwrap_or(timeout_error)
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

/// Sends the stream header and then the file's blocks to `blocks`, until the file ends or the
/// channel is closed.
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
    let mut is_sent = send_block(&blocks, first).await?;
    let mut offset = 0;
    while is_sent && offset < len {
        let file = Arc::clone(&file);
        let want = STREAM_BUFFER_BYTES.min((len - offset) as usize);
        let reading = move || read_exact_at(&*file, want, offset);
        let data = blocking::run(reading).await.map_err(io::Error::other)??;
        offset += data.len() as u64;
        let block = SnapshotChunk {
            data: data.into(),
            ..SnapshotChunk::default()
        };
        is_sent = send_block(&blocks, block).await?;
    }
    Ok(())
}

/// Passes a block to the connection. Returns `false` if the call has ended, in which case the call
/// itself reports the reason.
async fn send_block(
    blocks: &mpsc::Sender<SnapshotChunk>,
    block: SnapshotChunk,
) -> io::Result<bool> {
    let sent = timeout(SNAPSHOT_TIMEOUT, blocks.send(block)).await;
    Ok(sent?.is_ok())
}
