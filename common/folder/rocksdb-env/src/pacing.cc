// A file system that reports pieces of a table file before a flush or a compaction writes them. The receiver may pause.

#include "pacing.h"

#include <string>

namespace {

using rocksdb::Env;
using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;
using rocksdb::Slice;

class TableFile final : public rocksdb::FSWritableFileOwnerWrapper {
 public:
  TableFile(std::unique_ptr<rocksdb::FSWritableFile> file, RangedbReport report)
      : FSWritableFileOwnerWrapper(std::move(file)), report_(report) {}

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* debug) override {
    // Files for ingestion have another priority, and so has work that began while RocksDB stalled writes.
    const Env::IOPriority priority = options.rate_limiter_priority;
    if (priority == Env::IO_HIGH || priority == Env::IO_LOW) {
      const Env::Priority pool = priority == Env::IO_HIGH ? Env::HIGH : Env::LOW;
      // All databases of the process share the threads, so a pause would also hold up the work that waits for this one.
      if (offset_ == 0 || Env::Default()->GetThreadPoolQueueLen(pool) == 0) {
        report_(offset_);
      }
      offset_ += data.size();
    }
    return target()->Append(data, options, debug);
  }

  IOStatus Append(const Slice& data, const IOOptions& options, const rocksdb::DataVerificationInfo&,
                  IODebugContext* debug) override {
    return Append(data, options, debug);
  }

  // Only the writer of a file for ingestion calls this, which the C interface cannot turn off. RocksDB reads such a file
  // again at once, to ingest it and to clear its sequence number, so it stays in the page cache like any other new file.
  IOStatus InvalidateCache(size_t, size_t) override { return IOStatus::OK(); }

 private:
  const RangedbReport report_;
  uint64_t offset_ = 0;
};

class PacedFileSystem final : public rocksdb::FileSystemWrapper {
 public:
  PacedFileSystem(const std::shared_ptr<rocksdb::FileSystem>& files, RangedbReport report)
      : FileSystemWrapper(files), report_(report) {}

  const char* Name() const override { return "RangeDBPaced"; }

  IOStatus NewWritableFile(const std::string& name, const rocksdb::FileOptions& options,
                           std::unique_ptr<rocksdb::FSWritableFile>* file, IODebugContext* debug) override {
    const IOStatus status = target()->NewWritableFile(name, options, file, debug);
    if (status.ok() && name.ends_with(".sst")) {
      *file = std::make_unique<TableFile>(std::move(*file), report_);
    }
    return status;
  }

 private:
  const RangedbReport report_;
};

}  // namespace

std::shared_ptr<rocksdb::FileSystem> NewPacedFileSystem(const std::shared_ptr<rocksdb::FileSystem>& files,
                                                        RangedbReport report) {
  return std::make_shared<PacedFileSystem>(files, report);
}
