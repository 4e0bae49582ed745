// Command service stands for a service before it adopts the library: it uses four clients that the library uses too.
package main

import (
	"github.com/IBM/sarama"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/redis/go-redis/v9"
	"go.opentelemetry.io/otel"
)

var (
	_ = sarama.NewConfig
	_ = pgxpool.New
	_ = redis.NewClient
	_ = otel.Tracer
)

func main() {}
