# An update during a stop does not bring an older version back onto the volume.
seed 4941
leads 1
cluster 1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
settle
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"2"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
sleep 8
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"3"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
sleep 1
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"env":{"V":"4"},"image":"app:1","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
settle
expect shop/app/db 1 2 3 4
