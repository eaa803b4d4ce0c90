//! Golden-byte tests, which detect changes to wire and disk formats.
//!
//! A golden file has lines of the form `name: hex`, and comments that start with `#`. Long runs of
//! zeros are written as `00*N`. `cargo xtask golden` regenerates the files; the bytes of a
//! release must not change.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use protocol::codec;
use serde::{Serialize, de::DeserializeOwned};

/// The shortest run of zero bytes that is abbreviated.
const MIN_ZERO_RUN: usize = 16;

/// Collects named encodings and compares them with a golden file.
pub struct Golden {
    path: PathBuf,
    text: String,
    names: Vec<String>,
}

impl Golden {
    /// Starts a check of the file at `path`, relative to the crate's folder, in which its tests run.
    #[must_use]
    pub fn new(path: &str) -> Self {
        Self { path: PathBuf::from(path), text: String::new(), names: Vec::new() }
    }

    /// Starts a section with `comment` as its heading.
    pub fn section(&mut self, comment: &str) {
        let gap = if self.text.is_empty() { "" } else { "\n" };
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "{gap}# {comment}");
    }

    /// Adds `bytes` under `name`.
    ///
    /// # Panics
    ///
    /// If the name was used before.
    pub fn add(&mut self, name: &str, bytes: &[u8]) {
        assert!(!self.names.iter().any(|used| used == name), "duplicate name {name}");
        self.names.push(name.to_owned());
        let _ = writeln!(self.text, "{name}: {}", hex(bytes));
    }

    /// Adds the encoding of each value under the name of its variant, numbering repeated variants.
    ///
    /// Build the second argument with [`variants!`](crate::variants).
    ///
    /// # Panics
    ///
    /// If a variant has no value, or a value does not survive a round trip.
    pub fn add_all<T: PartialEq + std::fmt::Debug>(
        &mut self,
        values: &[T],
        (name_of, variants): (fn(&T) -> &'static str, &[&str]),
        encode: impl Fn(&T) -> Vec<u8>,
        decode: impl Fn(&[u8]) -> T,
    ) {
        for variant in variants {
            let is_covered = values.iter().any(|value| name_of(value) == *variant);
            assert!(is_covered, "{variant} has no golden bytes: add a sample value");
        }

        for (index, value) in values.iter().enumerate() {
            let bytes = encode(value);
            assert_eq!(decode(&bytes), *value, "the value changed in a round trip");

            let earlier =
                values[..index].iter().filter(|other| name_of(other) == name_of(value)).count();
            match earlier {
                0 => self.add(name_of(value), &bytes),
                earlier => self.add(&format!("{} {}", name_of(value), earlier + 1), &bytes),
            }
        }
    }

    /// Calls [`add_all`](Self::add_all) with the wire codec.
    ///
    /// # Panics
    ///
    /// If `add_all` panics or a value cannot be encoded.
    pub fn add_messages<T>(&mut self, values: &[T], variants: (fn(&T) -> &'static str, &[&str]))
    where
        T: PartialEq + std::fmt::Debug + Serialize + DeserializeOwned,
    {
        let encode = |value: &T| codec::encode(value, u64::MAX).expect("the value encodes");
        self.add_all(values, variants, encode, |bytes| {
            codec::decode(bytes, u64::MAX).expect("the bytes decode")
        });
    }

    /// Compares the collected lines with the file, or rewrites it if `UPDATE_GOLDENFILES` is set.
    ///
    /// # Panics
    ///
    /// If the file is missing or differs.
    pub fn finish(self) {
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            if let Some(dir) = self.path.parent() {
                fs::create_dir_all(dir).expect("the directory of golden files");
            }
            fs::write(&self.path, &self.text).expect("a golden file");
            return;
        }

        let path = self.path.display();
        let expected = fs::read_to_string(&self.path)
            .unwrap_or_else(|error| panic!("{path}: {error}; create it with `cargo xtask golden`"));
        if !expected.lines().eq(self.text.lines())
            && tolerate_file(&self.path, &expected, &self.text)
        {
            return;
        }

        for (expected, actual) in expected.lines().zip(self.text.lines()) {
            assert_eq!(
                expected, actual,
                "{path} differs: the format has changed; revert the change or raise the format \
                 version"
            );
        }
        assert_eq!(
            expected.lines().count(),
            self.text.lines().count(),
            "{path} has a different number of lines"
        );
    }
}

/// Reports where `output` first differs from a golden file. Returns whether the test may still pass.
pub(crate) fn tolerate_file(path: &Path, recorded: &str, output: &str) -> bool {
    let name = path.file_name().unwrap_or_default().display();
    let same = recorded.lines().zip(output.lines()).take_while(|(a, b)| a == b).count();
    let recorded_line = recorded.lines().nth(same).unwrap_or("");
    let output_line = output.lines().nth(same).unwrap_or("");
    let number = same + 1;
    crate::runner::tolerate(&format!("{name}:{number} has `{recorded_line}`, not `{output_line}`"))
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    let mut remaining = bytes;
    while let Some((first, tail)) = remaining.split_first() {
        let zeros = remaining.iter().take_while(|byte| **byte == 0).count();
        if zeros >= MIN_ZERO_RUN {
            let _ = write!(text, " 00*{zeros} ");
            remaining = &remaining[zeros..];
        } else {
            let _ = write!(text, "{first:02x}");
            remaining = tail;
        }
    }
    text.trim().to_owned()
}

/// Names the variants of an enum for [`Golden::add_all`].
///
/// Expands to a function that names a value, and the list of all names. An unlisted variant is a
/// compile error.
#[macro_export]
macro_rules! variants {
    ($type:ty: $($name:literal => $pattern:pat),+ $(,)?) => {{
        fn name(value: &$type) -> &'static str {
            match value { $($pattern => $name),+ }
        }
        (name as fn(&$type) -> &'static str, &[$($name),+][..])
    }};
}
