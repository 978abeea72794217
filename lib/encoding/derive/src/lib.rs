//! Derive macros for the binary encoding of `skep_encoding`: `Extensible` for types that can
//! get new fields in later versions of Skep, and `Encode` and `Decode` for types that cannot.

use proc_macro2::TokenStream;
use quote::{format_ident, quote};
use syn::{Attribute, Data, DeriveInput, Error, Field, Fields, Ident, Result, Type, parse_macro_input};

/// Implements `Encode` and `Decode` for a type that can get new fields.
///
/// Named fields are encoded with their total length, so that new fields can be appended. A field
/// that was added after the first release of its type has the attribute `#[added]`. Its type must
/// implement `Default`: this value is used when decoding data from older versions.
///
/// Fields must never be removed, reordered or given another type. Enum variants are identified by
/// their index, so new variants must come last.
#[proc_macro_derive(Extensible, attributes(added))]
pub fn derive_extensible(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    expand(&input).unwrap_or_else(Error::into_compile_error).into()
}

/// Implements `Encode` for a type whose fields never change. Encodes the fields in order, without
/// their total length.
#[proc_macro_derive(Encode)]
pub fn derive_encode(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    implementations(&input, Framing::None).map_or_else(Error::into_compile_error, |(encode, _)| encode).into()
}

/// Implements `Decode` for a type that derives `Encode`.
#[proc_macro_derive(Decode)]
pub fn derive_decode(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    implementations(&input, Framing::None).map_or_else(Error::into_compile_error, |(_, decode)| decode).into()
}

/// Whether named fields are preceded by their total length.
#[derive(Clone, Copy)]
enum Framing {
    None,
    LengthPrefix,
}

fn expand(input: &DeriveInput) -> Result<TokenStream> {
    if !input.generics.params.is_empty() {
        return Err(Error::new_spanned(&input.generics, "types with parameters cannot be extensible"));
    }
    let (encode, decode) = implementations(input, Framing::LengthPrefix)?;
    Ok(quote!(#encode #decode))
}

/// Returns the implementations of `Encode` and `Decode`.
fn implementations(input: &DeriveInput, framing: Framing) -> Result<(TokenStream, TokenStream)> {
    let name = &input.ident;
    let (encode, decode) = match &input.data {
        Data::Struct(data) => {
            let layout = Layout::new(&data.fields, framing)?;
            let pattern = layout.pattern();
            let encode = layout.encode();
            let decode = layout.decode(&quote!(Self));
            (quote!(let Self #pattern = self; #encode), decode)
        }
        Data::Enum(data) => {
            let mut arms = Vec::new();
            let mut variants = Vec::new();
            for (index, variant) in (0u32..).zip(&data.variants) {
                let layout = Layout::new(&variant.fields, framing)?;
                let variant = &variant.ident;
                let pattern = layout.pattern();
                let encode = layout.encode();
                let decode = layout.decode(&quote!(Self::#variant));
                arms.push(quote! {
                    Self::#variant #pattern => { ::skep_encoding::Encode::encode(&#index, encoder)?; #encode }
                });
                variants.push(quote!(#index => { #decode }));
            }
            let decode = quote! {
                match <u32 as ::skep_encoding::Decode<()>>::decode(decoder)? {
                    #(#variants)*
                    found => Err(::skep_encoding::extensible::unknown_variant(::std::any::type_name::<Self>(), found)),
                }
            };
            (quote!(match self { #(#arms)* }), decode)
        }
        Data::Union(_) => return Err(Error::new_spanned(name, "a union cannot be encoded")),
    };
    let parameters: Vec<_> = input.generics.type_params().map(|parameter| &parameter.ident).collect();
    let encode = quote! {
        impl<#(#parameters: ::skep_encoding::Encode),*> ::skep_encoding::Encode for #name<#(#parameters),*> {
            fn encode<E: ::skep_encoding::codec::Encoder>(
                &self,
                encoder: &mut E,
            ) -> ::std::result::Result<(), ::skep_encoding::codec::EncodeError> {
                #encode
            }
        }
    };
    let decode = quote! {
        impl<#(#parameters: ::skep_encoding::Decode<()>),*> ::skep_encoding::Decode<()>
            for #name<#(#parameters),*>
        {
            fn decode<D: ::skep_encoding::codec::Decoder<Context = ()>>(
                decoder: &mut D,
            ) -> ::std::result::Result<Self, ::skep_encoding::codec::DecodeError> {
                #decode
            }
        }
    };
    Ok((encode, decode))
}

/// The fields of a struct or of an enum's variant.
enum Layout<'a> {
    Unit,
    /// Tuple fields, encoded one after another without a length. No fields can be added.
    Tuple(Vec<(Ident, &'a Type)>),
    /// Named fields, encoded like tuple fields.
    Fixed(Vec<NamedField<'a>>),
    /// Named fields, preceded by their total length.
    Named(Vec<NamedField<'a>>),
}

struct NamedField<'a> {
    name: &'a Ident,
    ty: &'a Type,
    added: bool,
}

impl<'a> Layout<'a> {
    fn new(fields: &'a Fields, framing: Framing) -> Result<Self> {
        match fields {
            Fields::Unit => Ok(Self::Unit),
            Fields::Unnamed(fields) => {
                if let Some(field) = fields.unnamed.iter().find(|field| is_added(field)) {
                    return Err(Error::new_spanned(field, "only fields with names can be added"));
                }
                let names = (0..).map(|index: usize| format_ident!("field_{index}"));
                Ok(Self::Tuple(names.zip(fields.unnamed.iter().map(|field| &field.ty)).collect()))
            }
            Fields::Named(fields) => {
                let mut named: Vec<NamedField<'a>> = Vec::new();
                for field in &fields.named {
                    let added = is_added(field);
                    if !added && named.last().is_some_and(|before| before.added) {
                        return Err(Error::new_spanned(field, "added fields come after all others"));
                    }
                    let name = field.ident.as_ref().expect("the field has a name");
                    named.push(NamedField { name, ty: &field.ty, added });
                }
                Ok(match framing {
                    Framing::None => Self::Fixed(named),
                    Framing::LengthPrefix => Self::Named(named),
                })
            }
        }
    }

    /// Returns a pattern that binds every field to a variable.
    fn pattern(&self) -> TokenStream {
        match self {
            Self::Unit => quote!(),
            Self::Tuple(fields) => {
                let names = fields.iter().map(|(name, _)| name);
                quote!((#(#names),*))
            }
            Self::Fixed(fields) | Self::Named(fields) => {
                let names = fields.iter().map(|field| field.name);
                quote!({ #(#names),* })
            }
        }
    }

    fn encode(&self) -> TokenStream {
        match self {
            Self::Unit => quote!(Ok(())),
            Self::Tuple(fields) => {
                let names = fields.iter().map(|(name, _)| name);
                quote!(#(::skep_encoding::Encode::encode(#names, encoder)?;)* Ok(()))
            }
            Self::Fixed(fields) => {
                let names = fields.iter().map(|field| field.name);
                quote!(#(::skep_encoding::Encode::encode(#names, encoder)?;)* Ok(()))
            }
            Self::Named(fields) => {
                let names = fields.iter().map(|field| field.name);
                quote! {
                    ::skep_encoding::extensible::encode_frame(encoder, |encoder| {
                        #(::skep_encoding::Encode::encode(#names, encoder)?;)*
                        Ok(())
                    })
                }
            }
        }
    }

    fn decode(&self, constructor: &TokenStream) -> TokenStream {
        match self {
            Self::Unit => quote!(Ok(#constructor)),
            Self::Tuple(fields) => {
                let types = fields.iter().map(|(_, ty)| ty);
                quote!(Ok(#constructor(#(<#types as ::skep_encoding::Decode<()>>::decode(decoder)?),*)))
            }
            Self::Fixed(fields) => {
                let names = fields.iter().map(|field| field.name);
                quote!(Ok(#constructor { #(#names: ::skep_encoding::Decode::decode(decoder)?),* }))
            }
            Self::Named(fields) => {
                let fields = fields.iter().map(|NamedField { name, ty, added }| {
                    let read = if *added { quote!(added) } else { quote!(field) };
                    quote!(#name: frame.#read::<#ty>()?)
                });
                quote! {
                    ::skep_encoding::extensible::decode_frame(decoder, |frame| {
                        Ok(#constructor { #(#fields),* })
                    })
                }
            }
        }
    }
}

fn is_added(field: &Field) -> bool {
    field.attrs.iter().map(Attribute::path).any(|path| path.is_ident("added"))
}

#[cfg(test)]
mod tests {
    use syn::parse_quote;

    use super::*;

    #[track_caller]
    fn refused(input: &DeriveInput) -> String {
        expand(input).expect_err("it is refused").to_string()
    }

    #[test]
    fn incompatible_layouts_do_not_compile() {
        let between = parse_quote! { struct A { a: u8, #[added] b: u8, c: u8 } };
        assert!(refused(&between).contains("come after all others"));
        assert!(refused(&parse_quote! { struct A(#[added] u8); }).contains("only fields with names"));
        assert!(refused(&parse_quote! { enum A { B { #[added] a: u8, b: u8 } } }).contains("come after all others"));
        assert!(refused(&parse_quote! { struct A<T> { a: T } }).contains("parameters"));
        assert!(expand(&parse_quote! { struct A { a: u8, #[added] b: u8, #[added] c: u8 } }).is_ok());
    }
}
