//! Finds and removes functions in a source file.

use std::ops::Range;

use anyhow::{Result, ensure};
use proc_macro2::Span;
use syn::{
    Attribute, Block, ImplItemFn, ItemFn, ReturnType, Signature, TraitItemFn, Type, TypeParamBound,
    spanned::Spanned,
    visit::{self, Visit},
};

use crate::rust;

/// A function with a body. Its places are byte offsets.
#[derive(Clone)]
pub(super) struct Function {
    name: String,
    /// The lines from its doc comment to its closing brace.
    pub(super) whole: Range<usize>,
    /// What is between its braces.
    pub(super) body: Range<usize>,
    /// The white space before its signature.
    indent: String,
    has_docs: bool,
    is_iterator: bool,
}

/// The functions of a file, at any depth.
pub(super) struct Functions<'a> {
    text: &'a str,
    all: Vec<Function>,
}

impl<'a> Functions<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self> {
        let mut functions = Self { text, all: Vec::new() };
        functions.visit_file(&rust::Source::parse(text)?.syntax);
        Ok(functions)
    }

    /// Finds the only function that is called `name`.
    pub(super) fn find(&self, name: &str) -> Result<Function> {
        let found: Vec<_> = self.all.iter().filter(|function| function.name == name).collect();
        ensure!(
            found.len() == 1,
            "`fn {name}` occurs {} times; undo that change first",
            found.len()
        );
        Ok(found[0].clone())
    }

    fn add(&mut self, item: Span, attributes: &[Attribute], signature: &Signature, body: &Block) {
        let braces = body.brace_token.span;
        let start = rust::line_start(self.text, signature.fn_token.span.byte_range().start);
        self.all.push(Function {
            name: signature.ident.to_string(),
            whole: rust::whole_lines(self.text, item),
            body: braces.open().byte_range().end..braces.close().byte_range().start,
            indent: self.text[start..].chars().take_while(|c| c.is_whitespace()).collect(),
            has_docs: attributes.iter().any(|attribute| attribute.path().is_ident("doc")),
            is_iterator: returns_iterator(signature),
        });
    }
}

impl Visit<'_> for Functions<'_> {
    fn visit_item_fn(&mut self, item: &ItemFn) {
        self.add(item.span(), &item.attrs, &item.sig, &item.block);
        visit::visit_item_fn(self, item);
    }

    fn visit_impl_item_fn(&mut self, item: &ImplItemFn) {
        self.add(item.span(), &item.attrs, &item.sig, &item.block);
        visit::visit_impl_item_fn(self, item);
    }

    fn visit_trait_item_fn(&mut self, item: &TraitItemFn) {
        if let Some(body) = &item.default {
            self.add(item.span(), &item.attrs, &item.sig, body);
        }
        visit::visit_trait_item_fn(self, item);
    }
}

/// Returns whether a function returns `impl Iterator`.
fn returns_iterator(signature: &Signature) -> bool {
    let ReturnType::Type(_, returned) = &signature.output else { return false };
    let Type::ImplTrait(returned) = &**returned else { return false };
    returned.bounds.iter().any(|bound| {
        let TypeParamBound::Trait(bound) = bound else { return false };
        bound.path.segments.last().is_some_and(|segment| segment.ident == "Iterator")
    })
}

/// Replaces the bodies of the functions in `write` by `todo!`, and deletes those in `remove`.
pub(super) fn blank(text: &str, write: &[String], remove: &[String]) -> Result<String> {
    let mut text = text.to_owned();
    for name in write {
        let Function { body, indent, has_docs, is_iterator, .. } =
            Functions::parse(&text)?.find(name)?;
        ensure!(has_docs, "`fn {name}` needs docs that say what to write");
        // The compiler cannot infer an iterator from `todo!`.
        let cast = if is_iterator { " as std::iter::Empty<_>" } else { "" };
        text.replace_range(
            body,
            &format!("\n{indent}    todo!(\"write `{name}`\"){cast}\n{indent}"),
        );
    }

    for name in remove {
        let mut whole = Functions::parse(&text)?.find(name)?.whole;
        // The empty line before the function goes too.
        if text[..whole.start].ends_with("\n\n") {
            whole.start -= 1;
        }
        text.replace_range(whole, "");
    }
    Ok(text)
}
