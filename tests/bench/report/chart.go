package main

import (
	"fmt"
	"strings"
)

// chart draws BenchmarkBrokers as horizontal bars.
func chart(r results) string {
	setups := []struct{ label, benchmark string }{
		{"Kafka, PostgreSQL", "Brokers/kafka-postgres"},
		{"Kafka, MariaDB", "Brokers/kafka-mariadb"},
		{"RabbitMQ, PostgreSQL", "Brokers/rabbitmq-postgres"},
		{"RabbitMQ, MariaDB", "Brokers/rabbitmq-mariadb"},
	}
	series := []struct{ label, unit, color string }{
		{"hand-written", "hand-written/s", "#8c959f"},
		{"Batch of 500", "batch/s", "#0550ae"},
	}
	largest := 1.0
	for _, setup := range setups {
		for _, s := range series {
			value, _ := r.value(setup.benchmark, s.unit)
			largest = max(largest, value)
		}
	}

	const left, longestBar, rowHeight = 310, 370, 20
	var body strings.Builder
	y := 60
	for _, setup := range setups {
		fmt.Fprintf(&body, `<text x="16" y="%d" font-weight="bold">%s</text>`+"\n", y, setup.label)
		for _, s := range series {
			value, _ := r.value(setup.benchmark, s.unit)
			length := int(value / largest * longestBar)
			fmt.Fprintf(&body, `<text x="%d" y="%d" text-anchor="end">%s</text>`, left-8, y, s.label)
			fmt.Fprintf(&body, `<rect x="%d" y="%d" width="%d" height="16" fill="%s"/>`, left, y-13, length, s.color)
			fmt.Fprintf(&body, `<text x="%d" y="%d">%s</text>`+"\n", left+length+6, y, r.expand("{"+setup.benchmark+" "+s.unit+"}"))
			y += rowHeight
		}
		y += rowHeight / 2
	}
	return fmt.Sprintf(`<svg xmlns="http://www.w3.org/2000/svg" width="760" viewBox="0 0 760 %d" font-family="sans-serif" font-size="12">
<rect width="100%%" height="100%%" fill="white"/>
<text x="16" y="28" font-size="16" font-weight="bold">Committed effects per second, 16 shards</text>
%s</svg>
`, y-rowHeight/2, &body)
}
