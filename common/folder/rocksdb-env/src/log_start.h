#pragma once

#include <cstddef>
#include <memory>

#include "rocksdb/file_system.h"

// `header_bytes`: the size of what a file system above this one puts at the start of every file.
std::shared_ptr<rocksdb::FileSystem> NewLogStartFileSystem(size_t header_bytes);
