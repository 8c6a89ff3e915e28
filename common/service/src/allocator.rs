//! The memory allocator of all programs, and its settings.

/// Makes jemalloc the allocator of a program, whose crate must depend on `tikv-jemallocator`.
///
/// Freed memory goes back to the system within a second instead of ten. What a process has therefore stays close to
/// what it uses, and `memory_limit` is compared with the former. The settings are a part of the program, so that they
/// do not depend on how it was built.
#[macro_export]
macro_rules! use_jemalloc {
    () => {
        #[global_allocator]
        static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

        // SAFETY: jemalloc declares `const char *malloc_conf` as a weak symbol for programs to define, and only reads
        // it. A reference to an array is one pointer, and the text ends with a zero byte.
        #[expect(unsafe_code, reason = "jemalloc finds its settings by the name of this symbol")]
        #[unsafe(export_name = "malloc_conf")]
        #[used]
        static ALLOCATOR_SETTINGS: &[u8; 60] =
            b"background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0\0";
    };
}
