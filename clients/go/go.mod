module roster.invalid/roster

go 1.19
