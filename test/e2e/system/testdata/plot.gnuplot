# Draws endurance.png from samples.csv in the current directory. It also works during a run.
set terminal pngcairo size 1600,1200 noenhanced font "sans,10"
set output "endurance.png"
set datafile separator comma
set datafile columnheaders
set style data lines
set grid
set key below
set xrange [0:*]
set yrange [0:*]
set multiplot layout 4,3 title "Node a, which is never restarted, by minute"

do for [name in "heap_mib rss_mib goroutines connections tables other_descriptors disk_mib state_mib metrics subscriptions shards_led cpu_percent"] {
    set title name
    plot "samples.csv" using "minute":(column(name)) title "all samples" linecolor "#b8cfe6", \
         "samples.csv" using "minute":(column(name) * column("idle")) title "idle" with points pointtype 7 pointsize 0.5 linecolor "#c0392b"
}
unset multiplot
