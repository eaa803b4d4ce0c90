//! The users of Redis and HTTP, and what each may do.
//!
//! They are listed in a TOML file, which a gateway reads again when it has changed:
//!
//! ```toml
//! [users.app]
//! password_sha256 = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
//! role = "write"
//! prefixes = ["session:"]
//! scripts = true
//! ```
//!
//! A fast digest is enough because [`add`] generates the passwords, with 128 random bits.

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::RwLock;
use ring::{
    digest::{SHA256, digest},
    rand::SystemRandom,
};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

/// The number of wrong passwords after which a connection is closed.
pub(crate) const MAX_FAILED_LOGINS: u32 = 5;
/// The number of requests without a login after which a connection is closed.
pub(crate) const MAX_ANONYMOUS_REQUESTS: u32 = 32;
/// How often the file is read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The random bytes in a password.
const PASSWORD_BYTES: usize = 16;

/// What a user may do with keys. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Sees the metrics, the status and the console, and no key.
    Monitor,
    /// Also reads, lists and watches keys.
    Read,
    /// Also writes keys.
    Write,
    /// Also flushes databases and scripts, and lists connections.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The permissions of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permissions {
    /// What the user may do with keys.
    pub role: Role,
    /// The keys that the user may touch.
    pub keys: Keys,
    /// Whether the user may run Lua scripts.
    pub scripts: bool,
}

impl Permissions {
    /// Returns whether the user may touch `key`, and so every key that begins with it.
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        match &self.keys {
            Keys::All => true,
            Keys::Under(prefixes) => {
                prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
            }
        }
    }
}

/// The keys that a user may touch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keys {
    /// Every key. The user's section of the file has no `prefixes`.
    All,
    /// Those that begin with one of these prefixes, none of which is empty.
    Under(Vec<String>),
}

/// The reason why a file of users cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot use the users file {}: {}", .0.display(), .1)]
    Io(PathBuf, #[source] io::Error),
    /// The file is not a list of users.
    #[error("{} is not a users file: {reason}; `synod user add` writes one", .path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file's text.
        reason: String,
    },
    /// The file has a user of this name already.
    #[error("the user {0} exists: edit or remove its section of the file, or take another name")]
    Exists(String),
    /// HTTP's basic authentication could not carry the name.
    #[error("a user's name may have only letters, digits, `.`, `_` and `-`")]
    BadName,
    /// An unset variable of a shell must not open all keys.
    #[error(
        "a prefix is empty: name the start of the user's keys or, for all keys, give no prefix"
    )]
    EmptyPrefix,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    users: BTreeMap<String, Entry>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    #[serde(with = "hex")]
    password_sha256: [u8; 32],
    role: Role,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefixes: Option<Vec<String>>,
    #[serde(default)]
    scripts: bool,
}

fn read(path: &Path) -> Result<File, Error> {
    let text = fs::read_to_string(path).map_err(|error| Error::Io(path.into(), error))?;
    parse(path, &text)
}

fn parse(path: &Path, text: &str) -> Result<File, Error> {
    let mut file: File = toml::from_str(text)
        .map_err(|error| Error::Malformed { path: path.into(), reason: error.message().into() })?;

    // An empty prefix matches no key. Refusing the file would keep its earlier, wider users in effect.
    for prefixes in file.users.values_mut().filter_map(|user| user.prefixes.as_mut()) {
        prefixes.retain(|prefix| !prefix.is_empty());
    }
    Ok(file)
}

fn sha256(password: &[u8]) -> [u8; 32] {
    digest(&SHA256, password).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The result of [`add`].
pub struct Added {
    /// The text of the file with the new user at its end.
    pub text: String,
    /// The generated password, which the text lacks.
    pub password: String,
}

/// Adds a user to the text of the file at `path`, which may be missing. The caller writes the file.
///
/// # Errors
///
/// If the name is taken or invalid, a prefix is empty, or the file cannot be used.
pub fn add(path: &Path, name: &str, permissions: Permissions) -> Result<Added, Error> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return Err(Error::BadName);
    }

    let Permissions { role, keys, scripts } = permissions;
    let prefixes = match keys {
        Keys::All => None,
        Keys::Under(prefixes) if prefixes.iter().any(String::is_empty) => {
            return Err(Error::EmptyPrefix);
        }
        Keys::Under(prefixes) => Some(prefixes),
    };

    let io_error = |error| Error::Io(path.into(), error);
    let old = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(io_error(error)),
    };
    if parse(path, &old)?.users.contains_key(name) {
        return Err(Error::Exists(name.into()));
    }

    let random = ring::rand::generate::<[u8; PASSWORD_BYTES]>(&SystemRandom::new());
    let random = random.map_err(|_| io_error(io::Error::other("the system has no randomness")))?;
    let password = hex::encode(random.expose());

    // The section is appended to the old text, so that the file keeps its comments.
    let entry = Entry { password_sha256: sha256(password.as_bytes()), role, prefixes, scripts };
    let section = toml::to_string(&File { users: [(name.into(), entry)].into() });
    let text = format!("{old}\n{}", section.expect("a user is valid TOML"));
    // No section can be added to a table that is written as `users = { ... }`.
    parse(path, &text)?;
    Ok(Added { text, password })
}

/// A name and the digest of a password, as a client gave them.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) name: String,
    password_sha256: [u8; 32],
}

impl Login {
    pub(crate) fn new(name: &[u8], password: &[u8]) -> Self {
        Self { name: String::from_utf8_lossy(name).into(), password_sha256: sha256(password) }
    }
}

/// The clients that a gateway admits.
pub struct Users {
    /// The permissions of a client that has not logged in.
    anonymous: Option<Arc<Permissions>>,
    path: Option<PathBuf>,
    file: RwLock<File>,
}

impl Users {
    /// Admits everybody to everything.
    #[must_use]
    pub fn everybody() -> Self {
        let all = Permissions { role: Role::Admin, keys: Keys::All, scripts: true };
        Self { anonymous: Some(Arc::new(all)), ..Self::nobody() }
    }

    /// Admits nobody. Only `/health` and `/ready` answer.
    #[must_use]
    pub fn nobody() -> Self {
        Self { anonymous: None, path: None, file: RwLock::default() }
    }

    /// Admits the users in the file at `path`.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or is malformed.
    pub fn load(path: &Path) -> Result<Self, Error> {
        Ok(Self { anonymous: None, path: Some(path.into()), file: RwLock::new(read(path)?) })
    }

    /// Returns whether no client can ever be admitted.
    #[must_use]
    pub fn admits_nobody(&self) -> bool {
        !self.is_open() && self.path.is_none()
    }

    /// Returns whether no login is needed.
    pub(crate) fn is_open(&self) -> bool {
        self.anonymous.is_some()
    }

    /// Returns what a client may do, or `None` if it is not admitted. Call it for each request, so
    /// that a user who is removed from the file loses its open connections too.
    pub(crate) fn permissions(&self, login: Option<&Login>) -> Option<Arc<Permissions>> {
        if self.is_open() {
            return self.anonymous.clone();
        }

        let login = login?;
        let file = self.file.read();
        let Entry { password_sha256, role, prefixes, scripts } = file.users.get(&login.name)?;
        // The comparison takes constant time, so its duration reveals nothing about the digest.
        if !bool::from(password_sha256.ct_eq(&login.password_sha256)) {
            return None;
        }
        let keys = prefixes.clone().map_or(Keys::All, Keys::Under);
        Some(Arc::new(Permissions { role: *role, keys, scripts: *scripts }))
    }

    /// Returns the name of a client's user, or `None` if it is not admitted. Where no login is needed,
    /// all clients have the empty name.
    pub(crate) fn name<'a>(&self, login: Option<&'a Login>) -> Option<&'a str> {
        if self.is_open() {
            return Some("");
        }
        self.permissions(login)?;
        Some(&login?.name)
    }

    /// Keeps the users equal to the file. Returns at once if there is none.
    pub(crate) async fn follow_file(&self) {
        let Some(path) = &self.path else { return };
        let mut last_problem = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            match read(path) {
                Ok(file) => {
                    *self.file.write() = file;
                    last_problem = None;
                }
                // A problem that lasts is logged only once.
                Err(error) => {
                    let problem = error.to_string();
                    if last_problem.as_ref() != Some(&problem) {
                        tracing::warn!("{problem}; the earlier users stay in effect");
                    }
                    last_problem = Some(problem);
                }
            }
        }
    }
}
