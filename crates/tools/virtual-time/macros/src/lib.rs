//! The attribute `#[virtual_time::test]`. Rust requires a crate of its own for it.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Makes an `async fn` a test in virtual time. It runs through `virtual_time::seeds`, with one seed.
///
/// # Panics
///
/// If the attribute has arguments, or stands before anything else.
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, function: TokenStream) -> TokenStream {
    assert!(arguments.is_empty(), "for more seeds, call `virtual_time::seeds` in a plain test");

    // `syn` is not used: cargo would join its features here with those in xtask, and build it once more.
    let mut signature: Vec<TokenTree> = function.into_iter().collect();
    let body = signature.pop();
    let keyword = signature.iter().position(|token| token.to_string() == "async");
    signature.remove(keyword.expect("a test in virtual time is an `async fn`"));

    // `async fn name() BODY` becomes `#[test] fn name() { virtual_time::seeds::<(), _>(1, |_| async BODY); }`.
    let mut arguments = tokens("1, |_| async");
    arguments.extend(body);
    let mut call = tokens("::virtual_time::seeds::<(), _>");
    call.extend([group(Delimiter::Parenthesis, arguments), tokens(";")]);

    let mut test = tokens("#[::core::prelude::v1::test]");
    test.extend(signature);
    test.extend(group(Delimiter::Brace, call));
    test
}

fn tokens(source: &str) -> TokenStream {
    source.parse().expect("valid tokens")
}

fn group(delimiter: Delimiter, content: TokenStream) -> TokenStream {
    TokenTree::from(Group::new(delimiter, content)).into()
}
