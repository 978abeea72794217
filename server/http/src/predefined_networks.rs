//! The networks that every host has.

/// The predefined networks of every host: name, id, driver.
pub const PREDEFINED: [(&str, &str, &str); 3] = [
    ("bridge", "5b2c9e0f6a1d4c7b8e3f0a9d2c5b7e1f4a6d8c0b3e9f2a5d7c1b4e8f0a3d6c9b", "bridge"),
    ("host", "9d4f1b7c2e8a5d0f3b6c9e1a4d7f0b2c5e8a1d3f6b9c0e2a4d7f1b5c8e0a3d6f", "host"),
    ("none", "1e7a3c9f5b0d8e2a6c4f1b7d3e9a5c0f8b2d6e4a1c7f3b9d5e0a8c2f6b4d1e7a", "null"),
];

/// Returns the name of a predefined network, given by name or id.
pub fn predefined_name(target: &str) -> Option<&'static str> {
    PREDEFINED.iter().find(|(name, id, _)| *name == target || *id == target).map(|(name, ..)| *name)
}
