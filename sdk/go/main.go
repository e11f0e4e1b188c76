// Submits a job and watches its run: go generate && BERTH_TOKEN=... go run . HOST:7070 ca.pem job.yaml
package main

//go:generate sh generate.sh

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"time"

	pb "example/berth/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const retries = `{"methodConfig": [{"name": [{"service": "berth.v1.Jobs"}], "retryPolicy": {"retryableStatusCodes": ["UNAVAILABLE"],
	"maxAttempts": 5, "initialBackoff": "0.5s", "maxBackoff": "5s", "backoffMultiplier": 2}}]}`

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: BERTH_TOKEN=... go run . HOST:7070 ca.pem job.yaml")
	}
	tls := grpc.WithTransportCredentials(must(credentials.NewClientTLSFromFile(os.Args[2], "")))
	conn := must(grpc.NewClient(os.Args[1], tls, grpc.WithDefaultServiceConfig(retries)))
	jobs, runs := pb.NewJobsClient(conn), pb.NewRunsClient(conn)
	ctx := metadata.AppendToOutgoingContext(context.Background(), "authorization", "Bearer "+os.Getenv("BERTH_TOKEN"))

	parsed := must(jobs.Parse(ctx, &pb.ParseRequest{Name: os.Args[3], Text: string(must(os.ReadFile(os.Args[3])))}))
	if parsed.Spec == nil {
		log.Fatal(parsed.Report)
	}
	// Without an idempotency key, a retry could start a second run.
	id := must(jobs.Submit(ctx, &pb.SubmitRequest{Spec: parsed.Spec, Start: true, IdempotencyKey: []byte(rand.Text())})).Run
	fmt.Println("started", id)

	run, err := watch(ctx, runs, id)
	for status.Code(err) == codes.Unavailable {
		time.Sleep(time.Second)
		run, err = watch(ctx, runs, id)
	}
	if must(run, err).Status != pb.RunStatus_RUN_STATUS_SUCCEEDED {
		log.Fatal("the run did not succeed: ", run.Reason)
	}
	fmt.Println("succeeded")
}

func watch(ctx context.Context, runs pb.RunsClient, id string) (run *pb.RunView, err error) {
	stream, err := runs.Watch(ctx, &pb.WatchRunsRequest{Run: id, UntilEnded: true}, grpc.WaitForReady(true))
	for err == nil && run.GetState() != pb.RunState_RUN_STATE_ENDED {
		var reply *pb.WatchRunsReply
		reply, err = stream.Recv()
		run = cmp.Or(reply.GetSnapshot().GetRun(), reply.GetEvent().GetRunView(), run)
	}
	return run, err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatalln(err, status.Convert(err).Details()) // Berth's errors have a *pb.ErrorDetail.
	}
	return value
}
