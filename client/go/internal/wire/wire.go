// Package wire has the messages of proto/rangedb/v1 that the client sends. generate.sh writes its other files.
package wire

import "google.golang.org/protobuf/reflect/protoregistry"

//go:generate ./generate.sh

// The messages stay out of protobuf's global registries. A program that also generates its own would panic there.
var (
	files protoregistry.Files
	types protoregistry.Types
)
