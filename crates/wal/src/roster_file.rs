//! The file that holds a node's [`Roster`], which notes the disk id of each member. The file
//! consists of a CRC32C and the encoded roster.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
};

use protocol::{DiskId, Roster, RosterStore, record};

use crate::{
    Disk, OpenError,
    disk::{read_file, write_atomically},
};

/// Name of the roster file.
pub const ROSTER_FILE: &str = "roster";

/// A [`RosterStore`] on a [`Disk`].
pub struct RosterFile {
    disk: Arc<dyn Disk>,
    roster: Mutex<Roster>,
}

impl RosterFile {
    /// Reads the roster. If there is no file yet, starts an empty roster with `new_id` as this
    /// node's disk id.
    ///
    /// # Errors
    ///
    /// If the file is corrupt or cannot be read.
    pub fn open(disk: Arc<dyn Disk>, new_id: DiskId) -> Result<Self, OpenError> {
        let dir = disk.location();
        let roster = match read_file(&*disk, ROSTER_FILE) {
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
                Roster { disk: new_id, ..Roster::default() }
            }
            Err(error) => return Err(OpenError::io(&dir, "read the roster")(error)),
        };
        Ok(Self { disk, roster: Mutex::new(roster) })
    }
}

impl RosterStore for RosterFile {
    fn load(&self) -> Roster {
        self.roster.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn save(&self, roster: &Roster) -> io::Result<()> {
        let mut body = Vec::new();
        record::encode(roster, &mut body);
        let bytes = [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat();
        write_atomically(&*self.disk, ROSTER_FILE, &bytes)?;
        self.roster.lock().unwrap_or_else(PoisonError::into_inner).clone_from(roster);
        Ok(())
    }
}
