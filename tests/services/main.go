// Command services starts the servers that the tests need. Run it without arguments for its usage.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"syscall"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

const usage = `usage: go run ./tests/services COMMAND

  up [NAME...]                start servers and print their variables, for eval
  down [NAME...]              stop what up started and keep the data
  env [NAME...]               print the variables of running servers
  status [NAME...]            show what is running
  install [NAME...]           download servers without starting them
  run [NAME...] -- PROGRAM    start servers, run PROGRAM, stop them and list what was skipped
  quick [NAME...] -- ARGS     start servers, run go test ARGS on only those, stop them and print the totals
  matrix [-jobs N] [ROW...]   test all supported versions, or those whose names begin with ROW

NAME is postgres, mariadb, amqp, kafka, redis (these five by default), amqp4, mysql, prometheus, moto or chromium.
SQL databases, RabbitMQ and Kafka take a version: postgres@14, mysql@8.0, amqp4@4.3, kafka@3.9.1
Kafka before 3.9 runs with ZooKeeper`

func main() {
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := command(ctx, os.Args[1:])
	cancel()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(exitStatus(err))
	}
}

func command(ctx context.Context, args []string) error {
	if len(args) == 0 {
		return errors.New(usage)
	}
	m, err := services.Open("")
	if err != nil {
		return err
	}
	m.Log(logLine)

	verb, args := args[0], args[1:]
	if verb == "matrix" {
		return runMatrix(ctx, m, args)
	}
	var program []string
	if verb == "run" || verb == "quick" {
		i := slices.Index(args, "--")
		if i < 0 || i == len(args)-1 {
			return errors.New(usage)
		}
		args, program = args[:i], args[i+1:]
	}
	names, err := services.Parse(args)
	if err != nil {
		return err
	}
	if len(args) == 0 && slices.Contains([]string{"down", "env", "status"}, verb) {
		names = m.Known()
	}
	switch verb {
	case "up":
		servers := m.Up(ctx, names...)
		printExports(servers)
		return services.Errors(servers)
	case "down":
		return m.Down(ctx, names...)
	case "env":
		printExports(m.Status(ctx, names...))
		return nil
	case "status":
		printStatus(m.Status(ctx, names...))
		return nil
	case "install":
		return m.Install(ctx, names...)
	case "run":
		return run(ctx, m, names, program, os.Stdout)
	case "quick":
		return inMemory(ctx, m, names, func(m *services.Manager) error { return runQuick(ctx, m, names, program) })
	default:
		return errors.New(usage)
	}
}

func logLine(text string) { fmt.Fprintln(os.Stderr, "services:", text) }

func printExports(servers []services.Server) {
	for _, server := range servers {
		for _, variable := range server.Variables {
			fmt.Println(variable.Export())
		}
	}
}

func printStatus(servers []services.Server) {
	for _, server := range servers {
		if server.Err != nil {
			fmt.Printf("%-14s %v\n", server.Name, server.Err)
		} else {
			fmt.Printf("%-14s running (%s)\n", server.Name, server.Source)
		}
	}
}
