// A file system on which a new write-ahead log can be started while the disk is full.
//
// RocksDB recovers when a write to its log meets a full disk. If that happens to the first bytes of a new log, which
// it writes when it replaces a write buffer, it refuses all writes until it is opened again (`SwitchMemtable` in its
// `db/db_impl/db_impl_write.cc`). Those bytes therefore wait in memory, and the next write or sync gets the error.

#include "log_start.h"

#include <atomic>
#include <mutex>
#include <string>

namespace {

using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;
using rocksdb::Slice;

// The record with the number, size and last sequence number of the previous log, including its header.
constexpr size_t kPredecessorRecordBytes = 7 + 3 * 8;

// One thread appends, and others may sync meanwhile.
class LogFile final : public rocksdb::FSWritableFileOwnerWrapper {
 public:
  LogFile(std::unique_ptr<rocksdb::FSWritableFile> file, size_t start_bytes)
      : FSWritableFileOwnerWrapper(std::move(file)), start_bytes_(start_bytes) {}

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    if (!is_started_) {
      const std::lock_guard lock(mutex_);
      const bool is_start = target()->GetFileSize(options, debug) + held_.size() + data.size() <= start_bytes_;
      if (is_start) {
        held_.append(data.data(), data.size());
      }
      const IOStatus status = WriteHeld(options, debug);
      if (is_start || !status.ok()) {
        return is_start && status.IsNoSpace() ? IOStatus::OK() : status;
      }
      is_started_ = true;
    }
    return target()->Append(data, options, debug);
  }

  IOStatus Append(const Slice& data, const IOOptions& options, const rocksdb::DataVerificationInfo&,
                  IODebugContext* debug) override {
    return Append(data, options, debug);
  }

  IOStatus Sync(const IOOptions& options, IODebugContext* debug) override {
    const IOStatus status = LockAndWriteHeld(options, debug);
    return status.ok() ? target()->Sync(options, debug) : status;
  }

  IOStatus Fsync(const IOOptions& options, IODebugContext* debug) override {
    const IOStatus status = LockAndWriteHeld(options, debug);
    return status.ok() ? target()->Fsync(options, debug) : status;
  }

  IOStatus Close(const IOOptions& options, IODebugContext* debug) override {
    const IOStatus status = LockAndWriteHeld(options, debug);
    const IOStatus closed = target()->Close(options, debug);
    return status.ok() ? closed : status;
  }

  // The cipher takes the offset of the next bytes from this.
  uint64_t GetFileSize(const IOOptions& options, IODebugContext* debug) override {
    const std::lock_guard lock(mutex_);
    return target()->GetFileSize(options, debug) + held_.size();
  }

 private:
  IOStatus LockAndWriteHeld(const IOOptions& options, IODebugContext* debug) {
    const std::lock_guard lock(mutex_);
    return WriteHeld(options, debug);
  }

  // Writes all of the bytes or none.
  IOStatus WriteHeld(const IOOptions& options, IODebugContext* debug) {
    if (held_.empty()) {
      return IOStatus::OK();
    }
    const uint64_t size = target()->GetFileSize(options, debug);
    const IOStatus status = target()->Append(held_, options, debug);
    if (status.ok()) {
      held_.clear();
      return status;
    }
    const IOStatus cut = target()->Truncate(size, options, debug);
    return cut.ok() ? status : cut;
  }

  const size_t start_bytes_;
  std::atomic<bool> is_started_ = false;
  std::mutex mutex_;
  // Appended bytes that are not in the file yet. Empty once `is_started_` is set.
  std::string held_;
};

class LogStartFileSystem final : public rocksdb::FileSystemWrapper {
 public:
  explicit LogStartFileSystem(size_t header_bytes)
      : FileSystemWrapper(rocksdb::FileSystem::Default()), start_bytes_(header_bytes + kPredecessorRecordBytes) {}

  const char* Name() const override { return "RangeDBLogStart"; }

  IOStatus NewWritableFile(const std::string& name, const rocksdb::FileOptions& options,
                           std::unique_ptr<rocksdb::FSWritableFile>* file, IODebugContext* debug) override {
    const IOStatus status = target()->NewWritableFile(name, options, file, debug);
    if (status.ok() && name.ends_with(".log")) {
      *file = std::make_unique<LogFile>(std::move(*file), start_bytes_);
    }
    return status;
  }

 private:
  const size_t start_bytes_;
};

}  // namespace

std::shared_ptr<rocksdb::FileSystem> NewLogStartFileSystem(size_t header_bytes) {
  return std::make_shared<LogStartFileSystem>(header_bytes);
}
