// Environments of RocksDB that its C interface cannot make. The EncryptionProvider passes every call to `ffi.rs`.

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>

#include "log_start.h"
#include "pacing.h"
#include "rocksdb/env.h"
#include "rocksdb/env_encryption.h"

// As in RocksDB's `db/c.cc`, which has no header for it. `rocksdb_env_destroy` frees both.
struct rocksdb_env_t {
  rocksdb::Env* rep;
  bool is_default;
};

// The same as `Callbacks` in `ffi.rs`.
struct RangedbCallbacks {
  size_t header_bytes;
  void (*write_header)(const void* keyring, char* header);
  void* (*new_cipher)(const void* keyring, const char* header);
  void (*apply_cipher)(const void* cipher, uint64_t offset, char* data, size_t size);
  void (*drop_cipher)(void* cipher);
  void (*drop_keyring)(void* keyring);
};

namespace {

using rocksdb::Status;

// Owns its cipher. Threads share a stream, which has no state.
class Stream final : public rocksdb::BlockAccessCipherStream {
 public:
  Stream(const RangedbCallbacks& callbacks, void* cipher)
      : apply_(callbacks.apply_cipher), cipher_(cipher, callbacks.drop_cipher) {}

  Status Encrypt(uint64_t offset, char* data, size_t size) override {
    if (size > 0) {
      apply_(cipher_.get(), offset, data, size);
    }
    return Status::OK();
  }

  Status Decrypt(uint64_t offset, char* data, size_t size) override { return Encrypt(offset, data, size); }

  size_t BlockSize() override { return 16; }

 protected:
  // Only the two functions that are overridden above would call these.
  void AllocateScratch(std::string&) override {}
  Status EncryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }
  Status DecryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }

 private:
  decltype(RangedbCallbacks::apply_cipher) apply_;
  std::unique_ptr<void, void (*)(void*)> cipher_;
};

// Owns its keyring.
class Provider final : public rocksdb::EncryptionProvider {
 public:
  Provider(const RangedbCallbacks& callbacks, void* keyring)
      : callbacks_(callbacks), keyring_(keyring, callbacks.drop_keyring) {}

  const char* Name() const override { return "RangeDB"; }

  size_t GetPrefixLength() const override { return callbacks_.header_bytes; }

  Status CreateNewPrefix(const std::string& file, char* prefix, size_t size) const override {
    if (size != callbacks_.header_bytes) {
      return Status::InvalidArgument("wrong size of the encryption header", file);
    }
    callbacks_.write_header(keyring_.get(), prefix);
    return Status::OK();
  }

  Status AddCipher(const std::string&, const char*, size_t, bool) override { return Status::NotSupported(); }

  Status CreateCipherStream(const std::string& file, const rocksdb::EnvOptions&, rocksdb::Slice& prefix,
                            std::unique_ptr<rocksdb::BlockAccessCipherStream>* result) override {
    const bool is_whole = prefix.size() == callbacks_.header_bytes;
    void* cipher = is_whole ? callbacks_.new_cipher(keyring_.get(), prefix.data()) : nullptr;
    if (cipher == nullptr) {
      return Status::Corruption("damaged encryption header", file);
    }
    *result = std::make_unique<Stream>(callbacks_, cipher);
    return Status::OK();
  }

 private:
  RangedbCallbacks callbacks_;
  std::unique_ptr<void, void (*)(void*)> keyring_;
};

}  // namespace

// The environment takes over `keyring`, and copies `callbacks`.
extern "C" rocksdb_env_t* rangedb_encrypted_env(const RangedbCallbacks* callbacks, void* keyring,
                                                RangedbReport report) noexcept {
  const auto provider = std::make_shared<Provider>(*callbacks, keyring);
  const auto files = rocksdb::NewEncryptedFS(NewLogStartFileSystem(callbacks->header_bytes), provider);
  return new rocksdb_env_t{rocksdb::NewCompositeEnv(NewPacedFileSystem(files, report)).release(), false};
}

extern "C" rocksdb_env_t* rangedb_plain_env(RangedbReport report) noexcept {
  const auto files = NewPacedFileSystem(NewLogStartFileSystem(0), report);
  return new rocksdb_env_t{rocksdb::NewCompositeEnv(files).release(), false};
}
