//! The border to `provider.cc`, and the only unsafe code of the workspace.
//!
//! Invariants, which `provider.cc` keeps: a keyring or cipher pointer comes from `Box::into_raw` in this file, and is
//! dropped once, after its last use; a header has `HEADER_BYTES` bytes; data is not empty, and no other thread uses it.
#![allow(unsafe_code)]

use crate::OBSERVER;
use librocksdb_sys::rocksdb_env_t;
use rangedb_encryption::{FileCipher, HEADER_BYTES, Keyring};
use rocksdb::Env;
use std::ffi::c_void;

/// The same as `RangedbCallbacks` in `provider.cc`.
#[repr(C)]
struct Callbacks {
    header_bytes: usize,
    write_header: unsafe extern "C" fn(*const c_void, *mut [u8; HEADER_BYTES]),
    new_cipher: unsafe extern "C" fn(*const c_void, *const [u8; HEADER_BYTES]) -> *mut c_void,
    apply_cipher: unsafe extern "C" fn(*const c_void, u64, *mut u8, usize),
    drop_cipher: unsafe extern "C" fn(*mut c_void),
    drop_keyring: unsafe extern "C" fn(*mut c_void),
}

/// The same as `RangedbReport` in `pacing.h`.
type Report = extern "C" fn(u64);

unsafe extern "C" {
    fn rangedb_encrypted_env(
        callbacks: *const Callbacks,
        keyring: *mut c_void,
        report: Report,
    ) -> *mut rocksdb_env_t;
    fn rangedb_plain_env(report: Report) -> *mut rocksdb_env_t;
}

/// The environment of a database that is not encrypted.
pub fn plain_env() -> Env {
    // SAFETY: the result is a new environment, which has no other owner.
    unsafe { Env::from_raw(rangedb_plain_env(report)) }
}

pub(crate) fn encrypted_env(keyring: Keyring) -> Env {
    let callbacks = Callbacks {
        header_bytes: HEADER_BYTES,
        write_header,
        new_cipher,
        apply_cipher,
        drop_cipher: drop_box::<FileCipher>,
        drop_keyring: drop_box::<Keyring>,
    };
    let keyring = into_shared(keyring);
    // SAFETY: the callbacks are copied during the call. The result is a new environment, which has no other owner.
    unsafe { Env::from_raw(rangedb_encrypted_env(&raw const callbacks, keyring, report)) }
}

extern "C" fn report(offset: u64) {
    if let Some(observer) = OBSERVER.get() {
        observer(offset);
    }
}

/// The bounds let any of RocksDB's threads use and drop the value.
fn into_shared<T: Send + Sync>(value: T) -> *mut c_void {
    Box::into_raw(Box::new(value)).cast()
}

unsafe extern "C" fn write_header(keyring: *const c_void, header: *mut [u8; HEADER_BYTES]) {
    // SAFETY: by the invariants, the keyring is alive and the header has this size. It is not read.
    unsafe { header.write(FileCipher::new_header(&*keyring.cast::<Keyring>())) }
}

/// Null if the header is damaged.
unsafe extern "C" fn new_cipher(
    keyring: *const c_void,
    header: *const [u8; HEADER_BYTES],
) -> *mut c_void {
    // SAFETY: by the invariants, the keyring is alive and the header has this size.
    let (keyring, header) = unsafe { (&*keyring.cast::<Keyring>(), &*header) };
    FileCipher::from_header(keyring, header).map_or(std::ptr::null_mut(), into_shared)
}

unsafe extern "C" fn apply_cipher(cipher: *const c_void, offset: u64, data: *mut u8, size: usize) {
    // SAFETY: by the invariants, the cipher is alive, and only this thread uses the `size` bytes of `data`.
    let (cipher, data) =
        unsafe { (&*cipher.cast::<FileCipher>(), std::slice::from_raw_parts_mut(data, size)) };
    cipher.apply(offset, data);
}

unsafe extern "C" fn drop_box<T>(value: *mut c_void) {
    // SAFETY: by the invariants, `into_shared` has made the pointer from a `T`, and this is its last use.
    drop(unsafe { Box::from_raw(value.cast::<T>()) });
}
