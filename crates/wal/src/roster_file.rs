//! The file that holds a node's [`Roster`], which notes the disk id of each member. The file
//! consists of a CRC32C, the encoded roster, and the groups whose logs are in use.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use protocol::{DiskId, Gid, Roster, RosterStore, record};

use crate::{
    Disk, OpenError,
    disk::{read_file, write_atomically},
};

/// Name of the roster file.
pub const ROSTER_FILE: &str = "roster";

/// A [`RosterStore`] on a [`Disk`].
pub struct RosterFile {
    disk: Arc<dyn Disk>,
    contents: Mutex<Contents>,
}

/// The roster, and the groups whose logs are in use.
type Contents = (Roster, BTreeSet<Gid>);

impl RosterFile {
    /// Reads the roster. If there is no file yet, starts an empty roster with `new_id` as this
    /// node's disk id.
    ///
    /// # Errors
    ///
    /// If the file is corrupt or cannot be read.
    pub fn open(disk: Arc<dyn Disk>, new_id: DiskId) -> Result<Self, OpenError> {
        let dir = disk.location();
        let contents = match read_file(&*disk, ROSTER_FILE) {
            Ok(bytes) => match bytes.split_first_chunk() {
                Some((crc, body)) if *crc == crc32c::crc32c(body).to_le_bytes() => {
                    record::decode(body)?
                }
                _ => {
                    let reason = format!("checksum mismatch in the file {ROSTER_FILE}");
                    return Err(OpenError::CorruptIdentity { dir, reason });
                }
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (Roster { disk: new_id, ..Roster::default() }, BTreeSet::new())
            }
            Err(error) => return Err(OpenError::io(&dir, "read the roster")(error)),
        };
        Ok(Self { disk, contents: Mutex::new(contents) })
    }

    /// Returns the groups whose logs have had a record.
    pub(crate) fn used_logs(&self) -> BTreeSet<Gid> {
        self.lock().1.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change` durably. Holds the lock meanwhile, because the node's groups share the file.
    fn update(&self, change: impl FnOnce(&mut Contents)) -> io::Result<()> {
        let mut contents = self.lock();
        let (mut changed, mut body) = (contents.clone(), Vec::new());
        change(&mut changed);
        record::encode(&changed, &mut body);
        let bytes = [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat();
        write_atomically(&*self.disk, ROSTER_FILE, &bytes)?;
        *contents = changed;
        Ok(())
    }
}

impl RosterStore for RosterFile {
    fn load(&self) -> Roster {
        self.lock().0.clone()
    }

    fn save(&self, roster: &Roster) -> io::Result<()> {
        self.update(|(saved, _)| saved.clone_from(roster))
    }

    fn is_log_used(&self, group: Gid) -> bool {
        self.lock().1.contains(&group)
    }

    fn note_log_used(&self, group: Gid) -> io::Result<()> {
        self.update(|(_, groups)| _ = groups.insert(group))
    }
}
