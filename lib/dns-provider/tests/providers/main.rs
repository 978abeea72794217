//! Tests all providers: against a real Knot, and against local servers that follow the documentation of the APIs.

#![cfg(test)]

mod cloudflare;
mod contract;
mod hetzner;
mod knot;
