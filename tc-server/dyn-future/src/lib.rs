//! The attribute `#[dyn_future]`, with which an `async fn` is compiled only once.
//!
//! The compiler generates the code of an `async fn` in each crate that polls it, together with all that it awaits. A session that awaits
//! a catalog query would so compile both database drivers again. A plain function that returns a `dyn Future` is compiled in its own crate.
//!
//! `async-trait` makes the same change only in traits, and `async-recursion` accepts neither `self: &Arc<Self>` nor `Type<'_>`.
//!
//! For example, `async fn get(&self, key: &str) -> T` becomes `fn get<'future>(&'future self, key: &'future str) -> Pin<Box<dyn
//! Future<Output = T> + Send + 'future>>`, whose body is `Box::pin(async move { … })`.

use proc_macro::TokenStream;
use quote::{ToTokens, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{
    ItemFn, Lifetime, PatIdent, Receiver, ReturnType, Stmt, TypeReference, parse_macro_input, parse_quote,
};

/// Makes an `async fn` return `Pin<Box<dyn Future + Send>>`. Callers await it as before.
///
/// Use it where another crate awaits a large function. It costs one allocation for each call. So if a function runs for each statement
/// and usually answers from a cache, put the attribute on its slow path. A generic function gains nothing.
#[proc_macro_attribute]
pub fn dyn_future(options: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(options as syn::parse::Nothing);
    let mut function = parse_macro_input!(item as ItemFn);
    let signature = &mut function.sig;
    if signature.asyncness.take().is_none() {
        return syn::Error::new_spanned(signature, "#[dyn_future] needs an async fn")
            .into_compile_error()
            .into();
    }

    // The future lives as long as all that its arguments borrow.
    let mut arguments = Arguments::default();
    signature.inputs.iter_mut().for_each(|input| arguments.visit_fn_arg_mut(input));
    let mut lifetime = quote!('static);
    if !arguments.lifetimes.is_empty() {
        lifetime = quote!('future);
        for named in arguments.lifetimes.iter().filter(|lifetime| lifetime.ident != "future") {
            signature.generics.make_where_clause().predicates.push(parse_quote!(#named: 'future));
        }
        signature.generics.params.insert(0, parse_quote!('future));
    }
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => output.to_token_stream(),
    };
    signature.output = parse_quote!(-> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + #lifetime>>);

    let moves = arguments.moves;
    let body = &function.block.stmts;
    function.block.stmts = parse_quote!(Box::pin(async move { #(#moves)* #(#body)* }));
    function.into_token_stream().into()
}

/// Names the elided lifetimes in a function's arguments, and collects their variables.
#[derive(Default)]
struct Arguments {
    lifetimes: Vec<Lifetime>,
    /// The statements that move each whole argument into the future. It is then dropped when an `async fn` would drop it.
    moves: Vec<Stmt>,
}

impl VisitMut for Arguments {
    fn visit_receiver_mut(&mut self, receiver: &mut Receiver) {
        if let Some((_, lifetime)) = &mut receiver.reference {
            lifetime.get_or_insert_with(|| parse_quote!('future));
        }
        let name = receiver.self_token;
        self.moves.push(parse_quote!(let _ = &#name;));
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_pat_ident_mut(&mut self, variable: &mut PatIdent) {
        let mutability = variable.mutability.take();
        let name = &variable.ident;
        self.moves.push(parse_quote!(let #mutability #name = #name;));
    }

    /// The lifetimes inside a reference stay elided, since they outlive it anyway.
    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        self.visit_lifetime_mut(reference.lifetime.get_or_insert_with(|| parse_quote!('_)));
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('future);
        }
        self.lifetimes.push(lifetime.clone());
    }
}
