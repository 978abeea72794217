//! Fuzz target for encoded values in messages from other nodes.

use skep_encoding::{Decode, Encode, decode, encode};

use crate::csi_volume::VolumeAssignment;
use crate::overlay::{Digests, NetworkObject, NetworkObjectKey};
use crate::{AttachmentGrant, AttachmentRequest, Config, NodeDescription, Object, Secret, Task, TaskStatus};

/// Asserts that a value stays the same if it is decoded, encoded and decoded again.
fn check<T: Encode + Decode<()>>(bytes: &[u8]) {
    let Ok(value) = decode::<T>(bytes) else { return };
    let encoded = encode(&value);
    // Compares the encoded bytes, as a value can contain NaN, which does not equal itself.
    assert_eq!(encode(&decode::<T>(&encoded).unwrap()), encoded);
}

#[test]
fn fuzz_encoded_values() {
    bolero::check!().with_iterations(2_000).for_each(|bytes: &[u8]| {
        check::<Vec<Object>>(bytes);
        check::<Task>(bytes);
        check::<Secret>(bytes);
        check::<Config>(bytes);
        check::<TaskStatus>(bytes);
        check::<NodeDescription>(bytes);
        check::<AttachmentRequest>(bytes);
        check::<AttachmentGrant>(bytes);
        check::<VolumeAssignment>(bytes);
        check::<NetworkObject>(bytes);
        check::<NetworkObjectKey>(bytes);
        check::<Digests>(bytes);
    });
}
