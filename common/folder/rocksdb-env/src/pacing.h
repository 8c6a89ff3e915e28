#pragma once

#include <cstdint>
#include <memory>

#include "rocksdb/file_system.h"

// `report` in `ffi.rs`.
using RangedbReport = void (*)(uint64_t offset);

std::shared_ptr<rocksdb::FileSystem> NewPacedFileSystem(const std::shared_ptr<rocksdb::FileSystem>& files,
                                                        RangedbReport report);
