replace /var/tmp ". --seconds 0.1 --loads push-1x1"
block measure-your-host
grep -q Verified comb-bench-*.html
