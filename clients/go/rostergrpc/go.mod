module roster.invalid/roster/rostergrpc

go 1.19

require (
	google.golang.org/grpc v1.64.1
	google.golang.org/protobuf v1.33.0
	roster.invalid/roster v0.0.0
)

replace roster.invalid/roster => ../
