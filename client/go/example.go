//go:build ignore

// Uses RangeDB through plain gRPC, by the rules of docs/develop/grpc.md. It deletes the keys under example/.
// The build constraint keeps it out of the client's package; `go run example.go` ignores that.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	pb "example/rangedb/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

const (
	attemptsMax = 20
	callTimeout = 10 * time.Second
	pause       = 50 * time.Millisecond
)

type database struct {
	pb.KeyValueClient
	pb.TransactionsClient
}

// prefixEnd returns the first key after all keys with the prefix. Nil means that there is no bound.
func prefixEnd(prefix []byte) []byte {
	for last := len(prefix) - 1; last >= 0; last-- {
		if prefix[last] != 0xff {
			return append(append([]byte{}, prefix[:last]...), prefix[last]+1)
		}
	}
	return nil
}

// detailOf returns what the server says of an error. Without an answer from it, the outcome is unknown.
func detailOf(err error) *pb.ErrorDetail {
	for _, detail := range status.Convert(err).Details() {
		if found, ok := detail.(*pb.ErrorDetail); ok {
			return found
		}
	}
	return &pb.ErrorDetail{Retry: pb.RetryAdvice_RETRY_ADVICE_OUTCOME_UNKNOWN}
}

// repeat retries a call that may safely arrive several times.
func repeat[Answer any](call func(context.Context) (Answer, error)) (Answer, error) {
	for attempt := 1; ; attempt++ {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		answer, err := call(ctx)
		cancel()
		detail := detailOf(err)
		if err == nil || detail.Retry == pb.RetryAdvice_RETRY_ADVICE_NEVER || attempt == attemptsMax {
			return answer, err
		}
		asked := detail.GetOverloaded().GetRetryAfterMs() + detail.GetQuotaExceeded().GetRetryAfterMs()
		time.Sleep(pause*time.Duration(attempt) + time.Duration(asked)*time.Millisecond)
	}
}

// begin takes the newest retry token of the transaction's conflicts, or nil.
func (db database) begin(retryToken []byte) (*pb.BeginResponse, error) {
	return repeat(func(ctx context.Context) (*pb.BeginResponse, error) {
		return db.Begin(ctx, &pb.BeginRequest{Isolation: pb.Isolation_ISOLATION_SERIALIZABLE, RetryToken: retryToken})
	})
}

// write applies a write at most once. If its attempts run out, it may have been applied.
func (db database) write(send func(context.Context, *pb.RequestContext) (any, error)) error {
	begun, err := db.begin(nil)
	if err != nil {
		return err
	}
	id := &pb.RequestContext{RequestId: make([]byte, 16), SeenVersion: begun.Id}
	rand.Read(id.RequestId)
	_, err = repeat(func(ctx context.Context) (any, error) {
		answer, err := send(ctx, id)
		id.Retry = true
		return answer, err
	})
	return err
}

// commit returns false if the transaction should run again, and renews its retry token. The writes are in the order of
// their keys.
func (db database) commit(id uint64, request *pb.CommitRequest, retryToken *[]byte) (committed bool, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	stream, err := db.Commit(ctx)
	if err == nil {
		// After io.EOF, the stream has the real error.
		if err = stream.Send(request); err == nil || err == io.EOF {
			_, err = stream.CloseAndRecv()
		}
	}
	switch detail := detailOf(err); {
	case err == nil || detail.GetTransactionCommitted() != nil:
		return true, nil
	case detail.Retry == pb.RetryAdvice_RETRY_ADVICE_OUTCOME_UNKNOWN:
		outcome, err := repeat(func(ctx context.Context) (*pb.CommitStatusResponse, error) {
			return db.CommitStatus(ctx, &pb.CommitStatusRequest{TransactionId: id, Key: request.Writes[0].Key})
		})
		return outcome.GetCommitted(), err
	case detail.Retry == pb.RetryAdvice_RETRY_ADVICE_SAFE || status.Code(err) == codes.Aborted:
		if len(detail.RetryToken) > 0 {
			*retryToken = detail.RetryToken
		}
		if len(stream.Trailer().Get("rangedb-queued")) == 0 {
			time.Sleep(pause)
		}
		return false, nil
	}
	return false, err
}

// transact runs a transaction until it commits. The function reads with the token, and returns its reads and writes.
func (db database) transact(run func(token []byte) (*pb.CommitRequest, error)) error {
	var retryToken []byte
	for attempt := 0; attempt < attemptsMax; attempt++ {
		begun, err := db.begin(retryToken)
		if err != nil {
			return err
		}
		request, err := run(begun.Token)
		if err != nil || len(request.Writes) == 0 {
			if begun.Reserved {
				// Other writers wait for this attempt. If the call fails, the reservation expires.
				ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
				_, _ = db.Rollback(ctx, &pb.RollbackRequest{Token: begun.Token})
				cancel()
			}
			return err
		}
		request.Token = begun.Token
		if committed, err := db.commit(begun.Id, request, &retryToken); committed || err != nil {
			return err
		}
	}
	return fmt.Errorf("no commit in %d attempts", attemptsMax)
}

// sell takes one item from the stock and records its buyer, in one transaction.
func (db database) sell(stock []byte, buyer string) error {
	return db.transact(func(token []byte) (*pb.CommitRequest, error) {
		read, err := repeat(func(ctx context.Context) (*pb.GetResponse, error) {
			return db.Get(ctx, &pb.GetRequest{Key: stock, Context: &pb.RequestContext{Transaction: token}})
		})
		if err != nil {
			return nil, err
		}
		left, err := strconv.Atoi(string(read.Value))
		if err != nil || left < 1 {
			return nil, fmt.Errorf("cannot sell from a stock of %q", read.Value)
		}
		return &pb.CommitRequest{
			Reads: &pb.TransactionReads{Keys: [][]byte{stock}},
			Writes: []*pb.TransactionWrite{
				{Key: []byte("example/orders/" + buyer), WriteOp: &pb.TransactionWrite_Put{Put: []byte("1")}},
				{Key: stock, WriteOp: &pb.TransactionWrite_Put{Put: []byte(strconv.Itoa(left - 1))}},
			},
		}, nil
	})
}

func (db database) list(prefix []byte) ([]*pb.KeyValueEntry, error) {
	return repeat(func(ctx context.Context) (entries []*pb.KeyValueEntry, err error) {
		pages, err := db.Range(ctx, &pb.RangeRequest{Start: prefix, End: prefixEnd(prefix)})
		for err == nil {
			var page *pb.RangeResponse
			page, err = pages.Recv()
			entries = append(entries, page.GetEntries()...)
		}
		if err == io.EOF {
			return entries, nil
		}
		return nil, err
	})
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("give the address of a gateway, such as 127.0.0.1:8081")
	}
	connection, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(48<<20)))
	check(err)
	defer connection.Close()
	db := database{pb.NewKeyValueClient(connection), pb.NewTransactionsClient(connection)}
	prefix, stock, delivered := []byte("example/"), []byte("example/stock"), int64(10)

	check(db.write(func(ctx context.Context, id *pb.RequestContext) (any, error) {
		return db.DeleteRange(ctx, &pb.DeleteRangeRequest{Start: prefix, End: prefixEnd(prefix), Context: id})
	}))
	check(db.write(func(ctx context.Context, id *pb.RequestContext) (any, error) {
		return db.Increment(ctx, &pb.IncrementRequest{Key: stock, Delta: &delivered, Context: id})
	}))
	err = db.write(func(ctx context.Context, id *pb.RequestContext) (any, error) {
		absent := &pb.Condition{Predicate: &pb.Condition_Absent_{Absent: &pb.Condition_Absent{}}}
		return db.Put(ctx, &pb.PutRequest{Key: stock, Value: []byte("0"), Condition: absent, Context: id})
	})
	if failed := detailOf(err).GetConditionFailed(); failed != nil {
		fmt.Printf("the stock is already %s\n", failed.Value)
	} else {
		check(err)
	}

	var sales sync.WaitGroup
	for _, buyer := range []string{"ann", "bob", "cy"} {
		sales.Go(func() { check(db.sell(stock, buyer)) })
	}
	sales.Wait()

	entries, err := db.list(prefix)
	check(err)
	for _, entry := range entries {
		fmt.Printf("%s %s\n", entry.Key, entry.Value)
	}
}
