# settle: a slot against its constraints was progressing while another kept starting
seed 2486
leads 1
cluster 2
cluster 0
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"constraints":{"tier":["cloud","fog"]},"env":{"V":"5"},"image":"app:private","name":"web","ports":[{"name":"http","port":80}]},{"constraints":{"tier":["cloud","fog"]},"env":{"V":"7"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80,"publish":8082}]}]}}
follow 2
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"constraints":{"tier":["cloud","fog"]},"env":{"V":"5"},"image":"app:private","name":"web","ports":[{"name":"http","port":80}]},{"constraints":{"labels":{"zone":"none"}},"env":{"V":"7"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80,"publish":8082}]}]}}
weft restart shop/app/web --wait
