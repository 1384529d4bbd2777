# Draws endurance.png from the CSV files in the current directory. It also works during a run.
set terminal pngcairo size 1600,1200 noenhanced font "sans,10"
set output "endurance.png"
set datafile separator comma
set datafile columnheaders
set style data lines
set grid
set key below
set xrange [0:*]
set yrange [0:*]
set multiplot layout 4,3 title "Endurance, by minute. Node a is never restarted."

do for [name in "heap_mib rss_mib goroutines descriptors disk_mib state_mib metrics subscriptions shards_led cpu_percent"] {
    set title name
    plot "b.csv" using "minute":(column(name)) title "b" linecolor "#b8cfe6", \
         "c.csv" using "minute":(column(name)) title "c" linecolor "#c8c8c8", \
         "a.csv" using "minute":(column(name)) title "a" linecolor "#c0392b" linewidth 2
}

set yrange [0.1:*]
set logscale y
set style data points
set pointsize 0.5
set title "median latency"
plot for [name in "stored_ms request_ms visit_ms"] "a.csv" using "minute":(column(name)) title name pointtype 7
set title "highest latency"
plot "a.csv" using "minute":"stored_max_ms" title "stored_max_ms" pointtype 7
unset multiplot
