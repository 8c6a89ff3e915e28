//! Programs keep working: nothing that a release offered disappears.
