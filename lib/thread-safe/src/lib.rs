//! Proves `Send` and `Sync` once for a large type, to save compile time.
//!
//! For each spawned future and each HTTP handler, the compiler visits all types that it can reach, to check that they
//! are `Send`. The state of the daemon reaches thousands of types, and these visits took half of the time to compile
//! `skep-http`. A visit ends at an explicit implementation.

use proc_macro::TokenStream;
use quote::quote;
use syn::{Data, DeriveInput, parse_macro_input};

/// Implements `Send` and `Sync` for a struct without generic parameters. It only compiles if all fields implement both,
/// so it allows nothing that the compiler would refuse.
///
/// ```compile_fail,E0277
/// #[derive(skep_thread_safe::ThreadSafe)]
/// struct Counter(std::cell::Cell<u32>);
/// ```
#[proc_macro_derive(ThreadSafe)]
pub fn derive_thread_safe(input: TokenStream) -> TokenStream {
    let DeriveInput { ident: name, data: Data::Struct(data), .. } = parse_macro_input!(input) else {
        return quote!(compile_error!("only a struct can derive ThreadSafe");).into();
    };
    let field_types = data.fields.iter().map(|field| &field.ty);
    quote! {
        const _: () = {
            const fn check<T: Send + Sync>() {}
            #(check::<#field_types>();)*
        };
        // SAFETY: the constant above checks all fields.
        unsafe impl Send for #name {}
        unsafe impl Sync for #name {}
    }
    .into()
}
