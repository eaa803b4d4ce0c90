//! The values that the clients write.
//!
//! Each value begins with a *token* such as `<17>`, which no other write has. So a value that is read tells
//! which writes have taken effect, how often, and in which order. A large value has padding after its token.

use protocol::Rng;

/// A token that no client writes.
pub(crate) const UNWRITTEN_TOKEN: &str = "<0>";

/// The most tokens that a value can have and still be shown in full.
const MAX_SHOWN_TOKENS: usize = 8;
/// The number of tokens at the end of a longer value that are shown.
const SHOWN_LAST_TOKENS: usize = 3;

/// The source of a run's random choices, and of its tokens.
pub(crate) struct Draws {
    pub(crate) rng: Rng,
    last_token: u64,
}

impl Draws {
    pub(crate) fn new(rng: Rng) -> Self {
        Self { rng, last_token: 0 }
    }

    /// Returns a new token.
    pub(crate) fn token(&mut self) -> String {
        self.last_token += 1;
        format!("<{}>", self.last_token)
    }

    /// Returns a new token that random letters fill up to `bytes`.
    pub(crate) fn padded_token(&mut self, bytes: usize) -> String {
        let mut value = self.token();
        while value.len() < bytes {
            value.push(char::from(b'a' + self.rng.below(26) as u8));
        }
        value
    }

    /// Returns the `items` in a random order.
    pub(crate) fn shuffled<T: Clone>(&mut self, items: &[T]) -> Vec<T> {
        let mut items = items.to_vec();
        items.sort_by_cached_key(|_| self.rng.next_u64());
        items
    }
}

/// Returns the tokens in `value`, in their order.
pub(crate) fn tokens(value: &str) -> Vec<&str> {
    let token_at = |(start, _)| {
        let rest: &str = &value[start..];
        Some(&rest[..=rest.find('>')?])
    };
    value.match_indices('<').filter_map(token_at).collect()
}

/// Returns a short form of `value` in quotes, with its first token, its last ones, and the `suspects`.
pub(crate) fn abbreviate(value: &str, suspects: &[String]) -> String {
    let tokens = tokens(value);
    let has_padding = tokens.iter().map(|token| token.len()).sum::<usize>() < value.len();
    if tokens.is_empty() {
        return format!("{:?}", &value[..value.floor_char_boundary(40)]);
    }

    let mut text = String::new();
    for (index, token) in tokens.iter().enumerate() {
        let is_shown = tokens.len() <= MAX_SHOWN_TOKENS
            || index == 0
            || index + SHOWN_LAST_TOKENS >= tokens.len()
            || suspects.iter().any(|suspect| suspect == token);
        if is_shown {
            text.push_str(token);
        } else if !text.ends_with('…') {
            text.push('…');
        }
    }

    if has_padding { format!("\"{text}\" in {} bytes", value.len()) } else { format!("\"{text}\"") }
}
