//! A simulated volume as the data directory of a node.

use std::{io, sync::Arc};

use cluster::{RecoveryError, recovery::StoppedNode, registry::GroupId, storage::Storage};
use virtual_hardware::Volume;
use wal::{Disk, NodeStorage, OpenError};

pub struct VolumeStorage {
    pub volume: Arc<Volume>,
    /// Whether syncs take time. They must not for a command that blocks until its files are synced.
    pub has_latency: bool,
}

impl Storage for VolumeStorage {
    fn disk(&self, name: &str) -> Result<Arc<dyn Disk>, OpenError> {
        Ok(self.volume.disk(name))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.volume.list())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.volume.remove(name)
    }

    fn log_config(&self, _: GroupId) -> wal::Config {
        Volume::log_config()
    }

    fn adapt(&self, replica: NodeStorage) -> NodeStorage {
        if self.has_latency { self.volume.add_latency(replica) } else { replica }
    }
}

/// Opens a data directory as `synod node recover` does.
pub fn open_stopped(volume: Arc<Volume>) -> Result<StoppedNode, RecoveryError> {
    StoppedNode::open(Arc::new(VolumeStorage { volume, has_latency: false }))
}
