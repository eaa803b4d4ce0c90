//! The suite of [`Disk`]: the behavior of each call, then what survives power cuts.

use std::io::{self, ErrorKind};

use protocol::Rng;

use super::{CUTS, Medium, broken, for_seeds, random_bytes};
use crate::Disk;
use crate::disk::{read_file, write_atomically};

/// Length of test data: slightly over two sectors, so that writes are unaligned.
const SAMPLE_LEN: usize = 1100;

/// The rounds of changes between two restarts.
const ROUNDS: usize = 3;

/// The most operations before a power cut: about as many as the rounds take.
const MAX_OPERATIONS: u64 = 60;

/// Runs the conformance suite on a [`Disk`] that `open` builds on a [`Medium`].
///
/// | guarantee | meaning |
/// |---|---|
/// | Files | Each call does what the trait says. |
/// | Progress | On a healthy medium the disk opens, also after a crash, and no call fails. |
/// | Fail-stop | The disk does not panic when the medium fails. |
/// | Durable | Synced bytes, creations and removals survive. Other bytes may have any content. |
/// | Identity | A replaced file, such as a node's identity, is the old one or, once synced, the new. |
/// | Lost file | A file that the medium has lost is not read as an empty or an older one. |
///
/// # Panics
///
/// If the disk breaks a guarantee.
pub fn check_disk<M: Medium, D: Disk>(open: impl Fn(&M) -> io::Result<D>) {
    for_seeds(1, "Files", |_| check_calls(&open));
    for_seeds(M::SEEDS, "Fail-stop", |mut rng| check_crashes(&open, &mut rng));
    for_seeds(1, "Lost file", |_| check_lost_files(&open));
}

/// Checks the behavior of each call, without a crash.
fn check_calls<M: Medium, D: Disk>(open: &impl Fn(&M) -> io::Result<D>) {
    let medium = M::default();
    let disk = healthy(open(&medium));
    assert_eq!(file_names(&disk), [""; 0], "the disk must start empty");
    assert!(!disk.location().is_empty(), "the location must not be empty");

    check_directory_operations(&disk);
    check_reads_and_writes(&disk);
    check_handle_survives_rename(&disk);
}

/// Repeatedly changes files until the power is cut, and checks what survives.
fn check_crashes<M: Medium, D: Disk>(open: &impl Fn(&M) -> io::Result<D>, rng: &mut Rng) {
    let mut medium = M::default();
    let mut model = Model::default();
    for _ in 0..CUTS {
        let disk = healthy(open(&medium));
        model.check(&disk);

        medium.cut_after(rng.below(MAX_OPERATIONS));
        let result = model.run(&disk, rng);
        if !medium.is_cut() {
            healthy(result);
        }

        // The old disk is dropped only after the medium is copied, so that it cannot clean up.
        let next = medium.restart(Some(rng.next_u64()));
        drop(disk);
        medium = next;
    }
}

/// Checks that a read is right or fails, whichever file the medium has lost.
fn check_lost_files<M: Medium, D: Disk>(open: &impl Fn(&M) -> io::Result<D>) {
    let medium = M::default();
    let disk = healthy(open(&medium));
    healthy(write_atomically(&disk, "vote", b"old"));
    healthy(write_atomically(&disk, "vote", b"new"));

    for (name, damaged) in medium.without_each_file() {
        if let Ok(text) = open(&damaged).and_then(|disk| read_file(&disk, "vote")) {
            assert!(text == b"new", "a read is wrong without {name}");
        }
    }
}

/// Unwraps the result of a call that has met no fault, and so must have succeeded.
fn healthy<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        broken("Progress", format!("the disk fails on a healthy medium: {error}"))
    })
}

/// What must survive of the files `log`, `identity` and `gone`.
#[derive(Default)]
struct Model {
    /// The synced bytes of `log`.
    log: Vec<u8>,
    /// The synced contents of `identity`.
    identity: Option<Vec<u8>>,
    /// The contents that were last given to `identity`, which may not be synced.
    next_identity: Option<Vec<u8>>,
    is_removal_synced: bool,
}

impl Model {
    /// Makes [`ROUNDS`] rounds of changes, or fewer if the disk fails.
    fn run(&mut self, disk: &dyn Disk, rng: &mut Rng) -> io::Result<()> {
        for _ in 0..ROUNDS {
            self.change(disk, rng)?;
        }
        Ok(())
    }

    /// Extends `log`, replaces `identity`, and creates and removes `gone`.
    fn change(&mut self, disk: &dyn Disk, rng: &mut Rng) -> io::Result<()> {
        let open = |name| disk.open(name).or_else(|_| disk.create(name));
        let log = open("log")?;
        let bytes = random_bytes(rng, SAMPLE_LEN);
        disk.sync_dir()?;
        log.write_at(self.log.len() as u64, &bytes)?;
        log.sync()?;
        self.log.extend(bytes);
        // This unsynced write may be lost, but must not damage the synced bytes.
        log.write_at(self.log.len() as u64, &random_bytes(rng, SAMPLE_LEN))?;

        let len = rng.below(SAMPLE_LEN as u64) as usize;
        let identity = self.next_identity.insert(random_bytes(rng, len));
        write_atomically(disk, "identity", identity)?;
        self.identity = self.next_identity.clone();

        self.is_removal_synced = false;
        let gone = open("gone")?;
        disk.sync_dir()?;
        drop(gone);
        disk.remove("gone")?;
        disk.sync_dir()?;
        self.is_removal_synced = true;
        Ok(())
    }

    /// Checks the files after a restart, and continues from what has survived.
    fn check(&mut self, disk: &dyn Disk) {
        if !read_file(disk, "log").unwrap_or_default().starts_with(&self.log) {
            broken("Durable", "a synced file has lost bytes or is missing");
        }
        if self.is_removal_synced && disk.open("gone").is_ok() {
            broken("Durable", "a file is back after its removal was synced");
        }

        let found = read_file(disk, "identity").ok();
        if found != self.identity && found != self.next_identity {
            broken("Identity", "a replaced file is missing, damaged or outdated");
        }
        self.identity = found.clone();
        self.next_identity = found;
    }
}

fn file_names(disk: &dyn Disk) -> Vec<String> {
    disk.list().expect("list")
}

fn contents(disk: &dyn Disk, name: &str) -> Vec<u8> {
    read_file(disk, name).unwrap_or_else(|error| panic!("{name} cannot be read: {error}"))
}

/// Creates a file and syncs its contents, but not its directory entry.
fn create_synced_file(disk: &dyn Disk, name: &str, bytes: &[u8]) {
    let file = disk.create(name).expect("open");
    file.write_at(0, bytes).expect("write_at");
    file.sync().expect("sync");
}

fn error_kind<T>(result: io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

fn check_directory_operations(disk: &dyn Disk) {
    assert_eq!(error_kind(disk.open("b")), Some(ErrorKind::NotFound), "opening a missing file");
    for name in ["b", "a", "c-1", "C", "a.tmp"] {
        create_synced_file(disk, name, name.as_bytes());
    }
    assert_eq!(
        file_names(disk),
        ["C", "a", "a.tmp", "b", "c-1"],
        "the list must be complete and sorted"
    );
    assert_eq!(
        error_kind(disk.create("b")),
        Some(ErrorKind::AlreadyExists),
        "creating a file twice"
    );
    assert_eq!(contents(disk, "b"), b"b", "a failed create must change nothing");

    disk.rename("a", "b").expect("rename");
    assert_eq!(file_names(disk), ["C", "a.tmp", "b", "c-1"], "the list after a rename");
    assert_eq!(contents(disk, "b"), b"a", "a rename must replace its target");
    assert_eq!(
        error_kind(disk.rename("a", "b")),
        Some(ErrorKind::NotFound),
        "renaming a missing file"
    );
    assert_eq!(contents(disk, "b"), b"a", "a failed rename must change nothing");

    create_synced_file(disk, "b.tmp", b"");
    disk.remove("b").expect("remove");
    assert_eq!(file_names(disk), ["C", "a.tmp", "b.tmp", "c-1"], "the list after a removal");
    assert_eq!(error_kind(disk.open("b")), Some(ErrorKind::NotFound), "opening a removed file");
    assert_eq!(error_kind(disk.remove("b")), Some(ErrorKind::NotFound), "removing a file twice");
    let recreated = disk.create("b").expect("open");
    assert_eq!(recreated.size().expect("size"), 0, "a recreated file must be empty");

    disk.remove_gradually("b").expect("remove_gradually");
    assert_eq!(
        file_names(disk),
        ["C", "a.tmp", "b.tmp", "c-1"],
        "the list after a gradual removal"
    );
    let again = error_kind(disk.remove_gradually("b"));
    assert_eq!(again, Some(ErrorKind::NotFound), "removing a missing file gradually");
}

fn check_reads_and_writes(disk: &dyn Disk) {
    let file = disk.create("bytes").expect("open");
    file.write_at(10, b"middle").expect("write_at");
    assert_eq!(file.size().expect("size"), 16, "the file must end at the last written byte");
    assert_eq!(contents(disk, "bytes"), b"\0\0\0\0\0\0\0\0\0\0middle", "a hole must read as zeros");
    file.write_at(12, b"--").expect("write_at");
    file.write_at(16, &[7; SAMPLE_LEN]).expect("write_at");
    file.write_at(0, b"front").expect("write_at");
    assert_eq!(
        file.size().expect("size"),
        16 + SAMPLE_LEN as u64,
        "overwrites must not extend the file"
    );

    // Writes are visible through every handle, even before a sync.
    let other = disk.open("bytes").expect("open");
    let mut head = [0; 16];
    other.read_at(0, &mut head).expect("read_at");
    assert_eq!(&head, b"front\0\0\0\0\0mi--le");
    let mut tail = vec![0; SAMPLE_LEN];
    other.read_at(16, &mut tail).expect("read_at");
    assert!(tail.iter().all(|byte| *byte == 7), "a long write must be complete");

    let past_end = other.read_at(17, &mut tail);
    assert_eq!(
        error_kind(past_end),
        Some(ErrorKind::UnexpectedEof),
        "reading past the end must fail"
    );
    other.sync().expect("sync");
}

fn check_handle_survives_rename(disk: &dyn Disk) {
    let file = disk.create("first").expect("open");
    file.write_at(0, b"1").expect("write_at");
    disk.rename("first", "second").expect("rename");
    let other = disk.create("first").expect("open");
    other.write_at(0, b"other file").expect("write_at");
    file.write_at(1, b"2").expect("write_at");
    file.sync().expect("sync");
    assert_eq!(contents(disk, "second"), b"12", "a handle must follow a renamed file");
    assert_eq!(contents(disk, "first"), b"other file");
}
