//! Golden bytes of a layer's messages.

use std::fmt::Debug;

use paxosrsm::{Codec, conformance::assert_canonical_encoding};
use simulator::Golden;

/// Adds samples of all `variants` of a message to `golden`, and asserts that their encodings are
/// canonical.
///
/// # Panics
///
/// If an encoding is not canonical, a variant has no sample, or a sample changes in a round trip.
pub fn add_messages<T: Codec + Debug + PartialEq>(
    golden: &mut Golden,
    samples: &[T],
    variants: (fn(&T) -> &'static str, &[&str]),
) {
    for sample in samples {
        assert_canonical_encoding::<T>(&sample.to_bytes());
    }
    let decode = |bytes: &[u8]| T::decode(&bytes.to_vec().into()).expect("a valid encoding");
    golden.add_all(samples, variants, |sample| sample.to_bytes().into(), decode);
}
